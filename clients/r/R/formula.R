# Reads R's formulas and families as p2pfl's terms. Nothing in a formula is evaluated.

FAMILIES <- list(
  gaussian = c(name = "linear", link = "identity"),
  binomial = c(name = "logistic", link = "logit"),
  poisson = c(name = "poisson", link = "log"),
  Gamma = c(name = "gamma", link = "log")
)

# Returns p2pfl's name of a family. A text that is not one of R's families is such a name already.
family_name <- function(family) {
  if (is.character(family) && !isTRUE(family %in% names(FAMILIES))) {
    return(family)
  }
  if (is.character(family)) {
    family <- getExportedValue("stats", family)
  }
  if (is.function(family)) {
    family <- family()
  }
  if (!inherits(family, "family") || !family$family %in% names(FAMILIES)) {
    refuse(
      "family: take gaussian, binomial, poisson, Gamma(\"log\"), \"negative-binomial\", \"multinomial\" or ",
      "\"ordinal\"; in the place of a quasi family, add robust = TRUE"
    )
  }
  known <- FAMILIES[[family$family]]
  if (family$link != known[["link"]]) {
    refuse("family: p2pfl has no link ", family$link, "; take ", family$family, "(\"", known[["link"]], "\")")
  }
  known[["name"]]
}

is_call_of <- function(expression, names) {
  is.call(expression) && is.name(expression[[1]]) && as.character(expression[[1]]) %in% names
}

text_of <- function(expression) {
  as_utf8(deparse1(expression, backtick = TRUE, control = "digits17"))
}

# Returns the name of a column, which the expression must be.
column_of <- function(expression) {
  if (is_call_of(expression, c("factor", "as.factor"))) {
    refuse(
      "the formula needs a column where it has ", text_of(expression),
      "; name the column alone, and list its values, as in levels = list(sex = c(0, 1))"
    )
  }
  if (!is.name(expression)) {
    refuse("the formula needs a column where it has ", text_of(expression), "; make it a column of the data")
  }
  as_utf8(expression)
}

# Returns an expression without the packages of its functions, as in survival::Surv().
without_packages <- function(expression) {
  if (is_call_of(expression, "::")) {
    return(expression[[3]])
  }
  if (is.call(expression)) as.call(lapply(expression, without_packages)) else expression
}

# Returns the `left` and the `right` side of a formula. The left one is NULL if there is none.
sides_of <- function(formula) {
  if (is.character(formula) && length(formula) == 1) {
    formula <- tryCatch(str2lang(unmarked(as_utf8(formula))), error = function(error) NULL)
  }
  if (!is_call_of(formula, "~")) {
    refuse("formula: needs a formula, such as y ~ age + sex")
  }
  formula <- without_packages(formula)
  list(left = if (length(formula) == 3) formula[[2]], right = formula[[length(formula)]])
}

# Returns the `column` of an event, and its `positive` value if it is written as status == 2.
event_of <- function(expression) {
  while (is_call_of(expression, c("I", "("))) {
    expression <- expression[[2]]
  }
  if (is_call_of(expression, "==") && is.atomic(expression[[3]])) {
    return(list(column = column_of(expression[[2]]), positive = value_text(expression[[3]])))
  }
  list(column = column_of(expression))
}

value_text <- function(value) {
  if (is.character(value)) value else number_text(value)
}

# Returns the options `start`, `time`, `event` and `positive` for a call of Surv().
follow_up_of <- function(expression) {
  given <- NULL
  if (is_call_of(expression, "Surv")) {
    given <- tryCatch(match.call(function(time, time2, event) NULL, expression), error = function(error) NULL)
  }
  parts <- unname(as.list(given)[-1])
  if (length(parts) < 2) {
    refuse("the formula needs Surv(time, event) or Surv(start, stop, event) before '~'")
  }
  event <- event_of(parts[[length(parts)]])
  start <- if (length(parts) == 3) column_of(parts[[1]])
  list(start = start, time = column_of(parts[[length(parts) - 1]]), event = event$column, positive = event$positive)
}

# Returns a model's `left` side as p2pfl reads it, the column of its `event`, and the `positive` value of that.
outcome_of <- function(left, is_binary) {
  if (is.null(left)) {
    refuse("the formula needs an outcome before '~'")
  }
  if (is_call_of(left, "Surv")) {
    follow_up <- follow_up_of(left)
    columns <- lapply(c(follow_up$start, follow_up$time, follow_up$event), name_of)
    return(list(left = as.call(c(quote(Surv), columns)), event = follow_up$event, positive = follow_up$positive))
  }
  if (is_binary) {
    event <- event_of(left)
    return(list(left = name_of(event$column), event = event$column, positive = event$positive))
  }
  list(left = left)
}

# Returns a text in UTF-8 as R's names need it. Of marked text, they spell out the letters that the locale lacks.
unmarked <- function(text) {
  if (!l10n_info()[["Latin-1"]]) {
    Encoding(text) <- "unknown"
  }
  text
}

name_of <- function(column) {
  as.name(unmarked(column))
}

# Refuses terms that R and p2pfl would both accept, and read differently.
verify_same_meaning <- function(expression) {
  if (is_call_of(expression, "^") && is.name(expression[[2]])) {
    column <- text_of(expression[[2]])
    refuse("in R's formulas, ", text_of(expression), " is only ", column, "; write I(", text_of(expression), ")")
  }
  if (is_call_of(expression, "cut") && length(expression) == 3 && is.numeric(expression[[3]])) {
    refuse("in R, ", text_of(expression), " takes its cuts from the range; make the categories a column of the data")
  }
  if (is_call_of(expression, c("+", "-", "*", ":", "/", "(", "^"))) {
    lapply(as.list(expression)[-1], verify_same_meaning)
  }
}

# Returns the right side with these columns in the place of a dot.
without_dot <- function(right, columns) {
  if (!"." %in% all.vars(right)) {
    return(right)
  }
  if (!length(columns)) {
    refuse("the data have no further column for the '.' of the formula; name the columns")
  }
  joined <- Reduce(function(left, right) call("+", left, right), lapply(columns, name_of))
  if (identical(right, quote(.))) joined else do.call(substitute, list(right, list(. = call("(", joined))))
}

# Returns the columns that the right side turns into coefficients: not those that it removes, nor ids of groups.
input_columns <- function(right) {
  terms <- tryCatch(stats::terms(stats::as.formula(call("~", right))), error = function(error) NULL)
  if (!length(attr(terms, "factors"))) {
    return(character())
  }
  variables <- as.list(attr(terms, "variables"))[-1][rowSums(attr(terms, "factors")) > 0]
  is_id <- vapply(variables, is_call_of, TRUE, c("strata", "|"))
  as_utf8(unlist(lapply(variables[!is_id], all.vars)))
}

# Returns the columns of a + b + c.
summed_columns <- function(expression) {
  if (is_call_of(expression, "+")) {
    return(unlist(lapply(as.list(expression)[-1], summed_columns)))
  }
  column_of(expression)
}

# Returns the text of a formula. deparse() would spell out letters that the locale lacks, so names stand in by number.
formula_text <- function(left, right) {
  formula <- call("~", left, right)
  columns <- all.vars(formula)
  stand_ins <- sprintf("p2pfl_column_%d_", seq_along(columns))
  numbered <- do.call(substitute, list(formula, stats::setNames(lapply(stand_ins, as.name), columns)))
  text <- gsub(" +", " ", deparse1(numbered, control = "digits17"))
  is_plain <- grepl("^([A-Za-z][A-Za-z0-9._]*|[.])$", columns, useBytes = TRUE)
  written <- ifelse(is_plain, columns, paste0("`", as_utf8(columns), "`"))
  places <- gregexpr("p2pfl_column_[0-9]+_", text)
  regmatches(text, places) <- list(written[match(regmatches(text, places)[[1]], stand_ins)])
  text
}
