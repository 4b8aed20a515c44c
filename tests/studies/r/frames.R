# What a data frame holds arrives as it is, and no text is run by a shell. This also runs in the locale C.
source("common.R")
set.seed(1)
rows <- 240
size <- "Gr\u00f6\u00dfe \u8eab\u9ad8"
marker <- file.path(tempdir(), "ran")
awkward <- paste0("--it's \"a\", $(touch ", marker, "); b\\")
levels <- c("z\u00e4h", "none", "hidden", "NA", "Total", "10", "2", awkward)
frame <- data.frame(
  fine = 1 + sample(1000, rows) * 2^-52,
  thousands = sample(1001:1999, rows) / 1000,
  day = as.Date("2021-01-01") + sample(0:364, rows, TRUE),
  flag = rep_len(c(TRUE, FALSE, FALSE, NA, TRUE), rows),
  kind = factor(sample(rep_len(levels, rows)), levels),
  rare = rep(c("many", "more", "few"), c(140, 98, 2)),
  scaled = scale(rnorm(rows))
)
frame <- stats::setNames(cbind(frame, rnorm(rows), runif(rows)), c(names(frame), size, awkward))
frame$nested <- as.list(seq_len(rows))
members <- stats::setNames(split(frame, with_members(frame)$member), c("K\u00f6ln", "../b", ""))

table1 <- p2pfl_table1(~., members)
numbers <- summary(table1)$numbers
categories <- summary(table1)$levels
median_of <- function(name) numbers$`50 %`[numbers$column == name]
expect_equal(summary(table1)$about$members, c("K\u00f6ln", "../b", "table 3"))
expect_equal(numbers$column, c("fine", "thousands", "day", "scaled", size, awkward))
expect_equal(numbers$mean[-3], colMeans(frame[numbers$column[-3]]), 1e-12)
stopifnot(abs(median_of("fine") - median(frame$fine)) <= 2^-52)
expect_equal(numbers$mean[3], 2021 + mean(as.numeric(frame$day - as.Date("2021-01-01"))) / 365, 1e-6)
expect_equal(categories$level[categories$column == "kind"], levels)
expect_equal(categories$count[categories$column == "kind"], as.vector(table(frame$kind)))
expect_equal(categories$count[categories$column == "flag"], as.vector(table(frame$flag)))

# A hidden number is NA, and keeps its mark. A level that is named "hidden" has none.
few <- categories[categories$level == "few", ]
stopifnot(is.na(few$count), p2pfl_hidden(few$count), p2pfl_hidden(rbind(few, few))[, "count"])
stopifnot(p2pfl_hidden(unserialize(serialize(few, NULL))$count), !p2pfl_hidden(c(NA, NaN, 0)))
stopifnot(!p2pfl_hidden(categories)[, "level"], p2pfl_hidden(table1)[trimws(table1[[1]]) == "few", 2])
expect_printed(few, "few +hidden +hidden")
expect_printed(table1, "few +hidden")

# In a file, these would be dates, codes and empty lines.
plain <- data.frame(stamp = 20240100 + 1:30 %% 28 + 1, zip = 10115:10116, visit = c("2024-01-05", "2024-02-05"))
plain[c(7, 30), ] <- NA
parts <- summary(p2pfl_table1(~ stamp + zip + visit, list(plain, plain, plain)))
expect_equal(parts$numbers$mean, colMeans(plain[1:2], na.rm = TRUE), 1e-12)
expect_equal(parts$numbers$missing, c(6, 6))
expect_equal(parts$levels$count, c(42, 42))

formula <- paste0("`", size, "` ~ kind + `", sub("\\", "\\\\", awkward, fixed = TRUE), "`")
fit <- p2pfl_glm(formula, gaussian, members, where = "rare != 'few'")
expect_same_model(fit, lm(frame[[size]] ~ kind + frame[[awkward]], frame[1:7], subset = rare != "few"))
expect_equal(fit$term, c("Intercept", paste0("kind[", levels[-1], "]"), awkward))
stopifnot(!file.exists(marker))

fit <- p2pfl_glm(flag ~ twice, binomial, members, derive = c(twice = "2 * thousands"), output = tempfile("kept"))
expect_same_model(fit, glm(flag ~ I(2 * thousands), binomial, frame[1:7], control = exactly))
stopifnot(file.exists(file.path(summary(fit)$about$folder, "model.json")))
expect_printed(p2pfl_study("evaluate", members, model = fit, derive = c(twice = "2 * thousands")), "AUC")

expect_refusal(p2pfl_glm(fine ~ thousand, data = members), "K\u00f6ln: there is no column 'thousand'; is it")
expect_refusal(p2pfl_table1(~fine, members, colour = "red"), "--colour")
members[[2]]$scaled[1] <- Inf
expect_refusal(p2pfl_table1(~scaled, members), "../b: ")
stopifnot(!length(list.files(tempdir(), "^p2pfl-")))

folder <- p2pfl:::private_folder()
stopifnot(format(file.mode(folder)) == "700")
