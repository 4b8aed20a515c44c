source("common.R")

births <- with_members(MASS::birthwt)
births <- transform(
  births,
  race = factor(race, c(3, 1, 2, 4), c("other", "white", "black", "unused")),
  smoke = smoke == 1,
  small = factor(low, 0:1, c("usual", "small"))
)
births$age[c(3, 50, 51, 90, 120, 121, 122, 180)] <- NA

ours <- p2pfl_glm(small ~ age + race + smoke + log(lwt), binomial, births, split = "member")
pooled <- glm(small ~ age + race + smoke + log(lwt), binomial, births, control = exactly)
expect_same_model(ours, pooled)
expect_equal(names(coef(ours)), c("Intercept", "age", "race[white]", "race[black]", "smoke[TRUE]", "log(lwt)"))
expect_equal(confint(ours, 2:3, level = 0.9), confint.default(pooled, 2:3, level = 0.9), 1e-5)
expect_equal(c(AIC(ours), BIC(ours), nobs(ours)), c(AIC(pooled), BIC(pooled), nobs(pooled)))
stopifnot(is.data.frame(ours), identical(class(ours[1:2, ]), c("p2pfl_table", "data.frame")))
expect_equal(summary(ours)$about$members, c("a", "b", "c"))
expect_printed(ours, "^- Rows that lack a value are left out")
expect_printed(ours, "^verdict: can show only people with a rare combination")
expect_printed(summary(ours), "null deviance")

ours <- p2pfl_glm(bwt ~ ., data = split(births[c("bwt", "lwt", "race", "ftv")], births$member))
pooled <- lm(bwt ~ lwt + race + ftv, births)
expect_same_model(ours, pooled)
expect_equal(confint(ours, level = 0.99), confint(pooled, level = 0.99))

ours <- p2pfl_glm(bwt ~ lwt + I(lwt^2), Gamma("log"), births, split = "member", by = "smoke")
pooled <- glm(bwt ~ lwt + I(lwt^2), Gamma("log"), births, subset = smoke, control = exactly)
expect_equal(names(coef(ours))[4:5], c("TRUE: Intercept", "TRUE: lwt"))
expect_equal(vcov(ours)[4:6, 4:6], vcov(pooled), 1e-5)
expect_equal(confint(ours)[4:6, ], ours[4:6, c("2.5 %", "97.5 %")] |> as.matrix())
stopifnot(is.na(vcov(ours)[1:3, 4:6]))

claims <- with_members(MASS::Insurance)
ours <- p2pfl_glm(Claims ~ District + offset(log(Holders)), "poisson", claims, split = "member")
expect_same_model(ours, glm(Claims ~ District + offset(log(Holders)), poisson, claims, control = exactly))

# Here the status is 1 or 2.
lung <- lung_members()
ours <- p2pfl_coxph(survival::Surv(time, status) ~ age + sex, lung, split = "member", ties = "breslow")
pooled <- coxph(Surv(time, status) ~ age + sex + strata(member), lung, ties = "breslow")
expect_same_model(ours, pooled)
expect_equal(BIC(ours), BIC(pooled))

# Here it is 0, 1 or 2, and the ids of clusters are a factor with too many levels for a category.
liver <- with_members(transform(survival::pbc, id = factor(paste("patient", id)), weight = 1 + id %% 3 / 2))
ours <- p2pfl_coxph(Surv(time, status == 2) ~ sex + log(bili), liver, split = "member", weights = weight, cluster = id)
pooled <- coxph(Surv(time, status == 2) ~ sex + log(bili) + strata(member), liver, weights = weight, cluster = id)
expect_same_model(ours, pooled)
pdf(NULL)
plot(ours)

ours <- p2pfl_survfit(Surv(time, event = status == 2) ~ sex, liver, split = "member", every_event = TRUE)
expect_same_curves(ours, survfit(Surv(time, status == 2) ~ sex, liver, conf.type = "log-log"))
expect_printed(ours, "^verdict: can show single people")
plot(ours, main = "Primary biliary cholangitis")

ours <- p2pfl_study("regression", births, race ~ lwt, family = "multinomial", split = "member")
pooled <- nnet::multinom(race ~ lwt, droplevels(births), trace = FALSE, reltol = 1e-15, Hess = TRUE)
expect_equal(vcov(ours), vcov(pooled), 1e-4)

ours <- p2pfl_study("meta", births, bwt ~ lwt + smoke, split = "member")
expect_equal(sqrt(diag(vcov(ours))), ours$error)
expect_printed(ours, "^WEAKER")

# A later study finds the logical and the factor of an earlier one's model.
births <- transform(births, visited = ftv > 0, care = factor(pmin(ftv, 2), 0:2, c("none", "one", "more")))
scores <- p2pfl_glm(smoke ~ lwt + race + visited, binomial, births, split = "member", output = tempfile())
chance <- fitted(glm(smoke ~ lwt + race + visited, binomial, births, control = exactly))
ours <- p2pfl_glm(bwt ~ smoke, data = births, split = "member", propensity = scores, weights = ATO, complete = "care")
expect_same_model(ours, lm(bwt ~ smoke, births, weights = ifelse(smoke, 1 - chance, chance)), sandwich::sandwich)

ours <- p2pfl_study("mixed", births, bwt ~ lwt + (1 | race), split = "member")
expect_equal(sqrt(diag(vcov(ours))), ours$error)

# A warning is printed once, above the tables.
rows <- data.frame(x = sin(1:300), copy = sin(1:300), y = cos(1:300), member = c("a", "b", "c"))
ours <- p2pfl_glm(y ~ x + copy, data = rows, split = "member")
printed <- capture.output(print(ours))
stopifnot(identical(grep("No estimate", printed), 2L), startsWith(printed[2], "warning: "))
stopifnot(length(summary(ours)$warnings) == 1)
