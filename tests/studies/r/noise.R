# Studies with noise, rehearsed on data frames. The noise is not seeded, so each tolerance is many of its deviations.
source("common.R")
set.seed(1)
rows <- 6000
loans <- data.frame(debt = runif(rows), job = sample(c("clerk, \"senior\"", "Bäuerin"), rows, TRUE), months = rexp(rows, 0.05))
loans$default <- rbinom(rows, 1, plogis(-1 + 2 * loans$debt))
loans$remark <- "two\nlines"
loans$debt[1:10] <- NA
members <- split(loans, rep_len(1:3, rows))
outcome <- list(default = c(0, 1))

fit <- p2pfl_glm(default ~ debt + job, binomial, members, epsilon = 8, levels = outcome)
pooled <- glm(default ~ debt + job, binomial, loans)
stopifnot(abs(coef(fit) - coef(pooled)) < 0.4, abs(nobs(fit) - 5990) < 100, is.finite(confint(fit)))
expect_printed(fit, "epsilon 8")
expect_printed(coef(fit), "debt in")
expect_printed(exp(confint(fit, 3)), "debt in")
stopifnot(startsWith(as.data.frame(fit)[["rows in the fit"]][2], "debt in ["), is.finite(vcov(fit)))

counts <- p2pfl_study("crosstab", members, columns = c("job", "default"), epsilon = 8, levels = outcome)
expect_printed(counts, "Bäuerin")
expect_printed(p2pfl_table1(~ debt | job, members, epsilon = 8), "epsilon 8")
curve <- p2pfl_survfit(Surv(months, default) ~ job, members, epsilon = 8, levels = outcome)
expect_printed(curve, "epsilon 8")
pdf(NULL)
plot(curve)
expect_printed(p2pfl_study("evaluate", members, score = "debt", target = "default", epsilon = 8, levels = outcome), "AUC")
expect_printed(p2pfl_study("scorecard", members, target = "default", columns = "debt", epsilon = 8, levels = outcome), "points")

expect_refusal(p2pfl_coxph(Surv(months, default) ~ debt, members, epsilon = 1), "cox takes no --epsilon, because")
expect_refusal(p2pfl_glm(default ~ debt, binomial, members, epsilon = 1), "--levels default=")
