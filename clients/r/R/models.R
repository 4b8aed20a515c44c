# R's usual questions to a fitted model. With `by`, each table has the group in its first column.

table_named <- function(object, name) {
  tables <- answer_of(object)$tables
  if (!name %in% names(tables)) {
    refuse("this answer has no table '", name, "'; summary() has its tables: ", toString(names(tables)))
  }
  tables[[name]]
}

# Returns a column of the table "fit", which has a row for each group.
fit_figure <- function(object, name) {
  figure <- table_named(object, "fit")[[name]]
  if (is.null(figure)) {
    refuse("this model has no ", name, "; summary(x)$fit has its figures")
  }
  figure
}

has_groups <- function(object) {
  match("estimate", names(table_named(object, "coefficients"))) > 2
}

# Returns the names of a table's rows: the term, or "group: term".
term_names <- function(table, has_groups) {
  if (has_groups) paste0(table[[1]], ": ", table[[2]]) else table[[1]]
}

# A regression with noise is the fit of the rows within limits. R prints the attribute that names them.
with_limits <- function(values, table) {
  ranges <- setdiff(table[["rows in the fit"]], "within all listed limits")
  if (length(ranges)) {
    attr(values, "rows in the fit") <- toString(ranges)
  }
  values
}

coef.p2pfl_answer <- function(object, ...) {
  table <- table_named(object, "coefficients")
  with_limits(stats::setNames(table[["estimate"]], term_names(table, has_groups(object))), table)
}

# What the study has not estimated is NA: the covariance of two groups, or of two terms of a meta-analysis.
vcov.p2pfl_answer <- function(object, ...) {
  names <- names(coef(object))
  covariance <- matrix(NA_real_, length(names), length(names), dimnames = list(names, names))
  diag(covariance) <- table_named(object, "coefficients")[["error"]]^2
  tables <- answer_of(object)$tables
  is_grouped <- has_groups(object)
  # Groups whose terms differ have tables of their own, such as "covariance-2".
  for (table in tables[grepl("^covariance(-[0-9]+)?$", names(tables))]) {
    labels <- if (is_grouped) 1:2 else 1
    rows <- match(term_names(table, is_grouped), names)
    for (at in seq_along(table)[-labels]) {
      term <- names(table)[at]
      columns <- match(if (is_grouped) paste0(table[[1]], ": ", term) else term, names)
      places <- cbind(rows, columns)
      is_coefficient <- stats::complete.cases(places) # An ordinal model also has thresholds.
      covariance[places[is_coefficient, , drop = FALSE]] <- table[[at]][is_coefficient]
    }
  }
  covariance
}

confint.p2pfl_answer <- function(object, parm, level = 0.95, ...) {
  if (!is.numeric(level) || !isTRUE(level > 0 & level < 1)) {
    refuse("level: needs a number between 0 and 1, such as 0.95")
  }
  table <- table_named(object, "coefficients")
  df <- Inf
  if ("t" %in% names(table)) {
    df <- fit_figure(object, "residual df")
    if (has_groups(object)) {
      df <- df[match(table[[1]], table_named(object, "fit")[[1]])]
    }
  }
  half_widths <- stats::qt((1 + level) / 2, df) * table[["error"]]
  intervals <- cbind(coef(object) - half_widths, coef(object) + half_widths)
  colnames(intervals) <- paste(format(50 * c(1 - level, 1 + level), trim = TRUE, scientific = FALSE, digits = 3), "%")
  if (!missing(parm)) {
    intervals <- intervals[parm, , drop = FALSE]
  }
  with_limits(intervals, table)
}

# As in the package survival, the observations of a Cox model are its events.
nobs.p2pfl_answer <- function(object, ...) {
  is_cox <- "events" %in% names(table_named(object, "fit"))
  sum(fit_figure(object, if (is_cox) "events" else "rows"))
}

logLik.p2pfl_answer <- function(object, ...) {
  value <- sum(fit_figure(object, "log likelihood"))
  parameters <- round(sum(fit_figure(object, "AIC")) / 2 + value)
  structure(value, df = parameters, nobs = nobs(object), class = "logLik")
}
