# What the scripts beside this one share. test_r_client.py runs them, and names the program in P2PFL.
library(p2pfl)
library(survival)
options(p2pfl.command = Sys.getenv("P2PFL"), warn = 2)

expect_equal <- function(got, wanted, tolerance = 1e-7) {
  difference <- all.equal(wanted, got, tolerance = tolerance, check.attributes = FALSE)
  if (!isTRUE(difference)) stop(deparse1(substitute(got)), ": ", toString(difference))
}

expect_refusal <- function(call, text) {
  line <- tryCatch(paste("no refusal, but", class(call)[1]), p2pfl_error = conditionMessage)
  if (!grepl(text, line, fixed = TRUE) || grepl("\n", line)) stop(deparse1(substitute(call)), ": ", line)
}

expect_printed <- function(x, pattern) {
  lines <- capture.output(print(x))
  if (!any(grepl(pattern, lines))) stop("no ", pattern, " in\n", paste(lines, collapse = "\n"))
}

# Estimates agree within 1e-5 standard errors, and covariances within 1e-5 of the product of two.
expect_same_model <- function(ours, pooled, covariance = vcov) {
  errors <- sqrt(diag(covariance(pooled)))
  stopifnot(
    length(coef(ours)) == length(errors),
    abs(coef(ours) - coef(pooled)) < 1e-5 * errors,
    abs(vcov(ours) - covariance(pooled)) < 1e-5 * outer(errors, errors)
  )
}

expect_same_curves <- function(ours, pooled) {
  points <- summary(pooled)
  expect_equal(ours$time, points$time)
  expect_equal(ours$`at risk`, points$n.risk)
  expect_equal(ours$survival, points$surv)
  expect_equal(ours$error, points$std.err)
  expect_equal(ours$`2.5 %`, points$lower)
}

exactly <- glm.control(epsilon = 1e-13, maxit = 100)

# Gives the rows to three members, with a half, a third and a sixth of them.
with_members <- function(frame) {
  frame$member <- rep_len(c("a", "b", "a", "c", "a", "b"), nrow(frame))
  frame
}

# The lung cancer study of the North Central Cancer Treatment Group, as in docs/reference/methods.md.
lung_members <- function() {
  lung <- survival::lung[!is.na(survival::lung$inst), ]
  lung$died <- lung$status - 1
  lung$sex <- c("male", "female")[lung$sex]
  lung$member <- cut(lung$inst, c(0, 5, 12, 33), c("a", "b", "c"))
  lung
}
