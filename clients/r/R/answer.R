# An answer is the data frame of its first table. Its attribute "answer" has all tables, the notes and the verdict.

new_answer <- function(json, judgment, folder = NULL, job = NULL) {
  if (!identical(json$format, "p2pfl-answer/1")) {
    refuse("the answer is from a later release of p2pfl; install that release's R package")
  }
  tables <- lapply(json$tables, new_table)
  names(tables) <- vapply(json$tables, `[[`, "", "name")
  about <- list(
    title = json$title, members = as.character(json$members), job = job, folder = folder, chain = json$chain
  )
  answer <- list(
    tables = tables,
    titles = vapply(json$tables, `[[`, "", "title"),
    is_shown = vapply(json$tables, `[[`, TRUE, "is_shown"),
    warnings = as.character(c(json$own_warnings, json$warnings)),
    notes = as.character(json$notes),
    judgment = judgment,
    plots = json$plots,
    about = about
  )
  structure(tables[[1]], answer = answer, class = c("p2pfl_answer", class(tables[[1]])))
}

answer_of <- function(x) {
  attr(x, "answer")
}

folder_of <- function(x) {
  folder <- answer_of(x)$about$folder
  if (is.null(folder)) {
    refuse("that rehearsal has kept no files; run it again with output = \"FOLDER\"")
  }
  folder
}

first_table <- function(x) {
  structure(x, answer = NULL, class = c("p2pfl_table", "data.frame"))
}

# A part of an answer is only a table: the answer's other tables would no longer fit it.
`[.p2pfl_answer` <- function(x, ...) {
  x <- first_table(x)
  NextMethod()
}

as.data.frame.p2pfl_answer <- function(x, ...) {
  as.data.frame(first_table(x), ...)
}

summary.p2pfl_answer <- function(object, ...) {
  answer <- answer_of(object)
  parts <- c(answer$tables, answer[c("warnings", "notes", "judgment", "about")])
  structure(parts, answer = answer, class = "summary.p2pfl_answer")
}

print.p2pfl_answer <- function(x, digits = 4, ...) {
  answer <- answer_of(x)
  answer$tables[[1]] <- first_table(x)
  # The first table is not shown if it is long, such as the points of curves.
  print_answer(answer, if (answer$is_shown[1]) 1 else which(answer$is_shown), digits)
  invisible(x)
}

print.summary.p2pfl_answer <- function(x, digits = 4, ...) {
  print_answer(answer_of(x), which(answer_of(x)$is_shown), digits)
  invisible(x)
}

print_answer <- function(answer, shown, digits) {
  print_lines(c(answer$about$title, sprintf("warning: %s", answer$warnings)))
  for (at in shown) {
    print_lines(c("", answer$titles[at]))
    print(answer$tables[[at]], digits = digits)
  }
  others <- names(answer$tables)[!seq_along(answer$tables) %in% shown]
  print_lines(c(
    "",
    sprintf("- %s", setdiff(answer$notes, answer$warnings)),
    verdict_lines(answer$judgment),
    if (length(others)) paste("further tables, as summary(x)$NAME:", toString(others))
  ))
}

verdict_lines <- function(judgment) {
  weaker <- vapply(judgment$weaker, function(each) sprintf("WEAKER: %s (%s)", each$consequence, each$setting), "")
  c(sprintf("verdict: %s. %s", headline_of(judgment), judgment$reason), weaker)
}

# The JSON has one verdict for all jobs that can show people. These reasons begin those that show only rare values.
RARE_REASONS <- c("Only a person with a rare combination", "A spline, or three functions", "The sums can show how often")

headline_of <- function(judgment) {
  is_rare <- any(startsWith(judgment$reason, RARE_REASONS))
  if (is_rare) "can show only people with a rare combination of values" else judgment$verdict
}
