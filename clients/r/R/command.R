# Runs the program p2pfl, and turns R's values into its options.

TIMED_OUT <- 124 # the status that system2() gives
MAX_COMMAND_BYTES <- 120000 # Linux passes at most 128 KiB to a shell

# Options whose value is a list with commas, and options that are given once for each value.
LIST_OPTIONS <- c(
  "columns", "competing", "complete", "contrasts", "decreasing", "increasing", "not-monotone", "pool"
)
REPEATED_OPTIONS <- c("consent", "derive", "member", "read")
PATH_OPTIONS <- c("config", "model", "output", "propensity")

refuse <- function(...) {
  stop(errorCondition(paste0(...), class = "p2pfl_error"))
}

# Returns text in UTF-8. In the locale C, enc2utf8() alone would spell out the bytes of unmarked text.
as_utf8 <- function(text) {
  text <- as.character(text)
  is_unmarked <- Encoding(text) == "unknown" & validUTF8(text) & !l10n_info()[["Latin-1"]]
  marked <- text[is_unmarked]
  Encoding(marked) <- "UTF-8"
  text[is_unmarked] <- marked
  enc2utf8(text)
}

# Returns a new folder that only this user can open. The caller removes it.
private_folder <- function() {
  folder <- tempfile("p2pfl-", tempdir(check = TRUE))
  if (!dir.create(folder, mode = "0700")) {
    refuse("cannot create ", folder, "; set TMPDIR to a folder with free space, and start R again")
  }
  normalizePath(folder, winslash = "/")
}

program_path <- function() {
  program <- path.expand(getOption("p2pfl.command", "p2pfl"))
  if (!nzchar(Sys.which(program))) {
    refuse("there is no program '", program, "'; install p2pfl, or name it: options(p2pfl.command = \"PATH\")")
  }
  program
}

# Returns each word quoted for the shell.
shell_words <- function(words) {
  words <- as_utf8(words)
  if (.Platform$OS.type == "unix") {
    Encoding(words) <- "unknown" # R would translate marked text to the locale, which may lack its letters.
  }
  shQuote(words)
}

# Sets variables of the environment, removes those that are NA, and returns their former values.
set_variables <- function(values) {
  former <- Sys.getenv(names(values), NA, names = TRUE)
  Sys.unsetenv(names(values))
  for (name in names(values)[!is.na(values)]) {
    do.call(Sys.setenv, as.list(values[name]))
  }
  former
}

# Returns LD_LIBRARY_PATH without the folders that R has put in front, or NA if none is left. With these, a Python of
# pyenv or conda loads the system's libpython in the place of its own, and fails.
users_library_path <- function() {
  paths <- Sys.getenv("LD_LIBRARY_PATH")
  script <- file.path(R.home("etc"), "ldpaths")
  if (file.exists(script)) {
    added <- system(paste("unset LD_LIBRARY_PATH; .", shQuote(script), '; echo "$LD_LIBRARY_PATH"'), intern = TRUE)
    paths <- setdiff(unlist(strsplit(paths, ":")), unlist(strsplit(added, ":")))
  }
  if (any(nzchar(paths))) paste(paths, collapse = ":") else NA
}

# Runs p2pfl. Returns its exit `status`, its `json` if it has printed any, and its other `lines`.
run_p2pfl <- function(words, timeout = 0) {
  words <- shell_words(words)
  if (sum(nchar(words, "bytes") + 1) > MAX_COMMAND_BYTES) {
    refuse("the study's columns and levels are too long for one command; take fewer columns")
  }
  folder <- private_folder()
  on.exit(unlink(folder, recursive = TRUE))
  out <- file.path(folder, "out")
  err <- file.path(folder, "err")

  former <- set_variables(c(PYTHONUTF8 = "1", LD_LIBRARY_PATH = users_library_path()))
  on.exit(set_variables(former), add = TRUE)
  status <- suppressWarnings(system2(program_path(), words, stdout = out, stderr = err, timeout = timeout))

  json <- tryCatch(jsonlite::read_json(out), error = function(error) NULL)
  list(status = status, json = json, lines = readLines(err, encoding = "UTF-8", warn = FALSE))
}

# Returns the JSON of a run, or raises its error.
json_of <- function(run) {
  if (!is.null(run$json)) {
    return(run$json)
  }
  if (!length(run$lines)) {
    refuse("p2pfl ended with status ", run$status, " and no answer; check that `p2pfl --version` works")
  }
  refuse(sub("^error: ", "", run$lines[length(run$lines)]))
}

# Returns the words for a named list of options. Each value is joined to its option, so none can be taken for one.
option_words <- function(options) {
  flags <- gsub("_", "-", names(options), fixed = TRUE)
  unlist(Map(words_of_option, flags, options), use.names = FALSE)
}

words_of_option <- function(flag, value) {
  if (!length(value) || isFALSE(value)) {
    return(character())
  }
  if (isTRUE(value)) {
    return(paste0("--", flag))
  }
  paste0("--", flag, "=", option_values(flag, value))
}

option_values <- function(flag, value) {
  if (inherits(value, "p2pfl_answer")) {
    return(folder_of(value))
  }
  if (!is.atomic(unlist(value)) || anyNA(value, recursive = TRUE)) {
    refuse(flag, ": needs text or numbers, without NA")
  }
  if (flag == "derive" && !is.null(names(value))) {
    return(paste0("`", as_utf8(names(value)), "` = ", as_utf8(value)))
  }
  if (flag %in% REPEATED_OPTIONS) {
    return(as_utf8(value))
  }
  if (is.list(value)) {
    return(paste0(as_utf8(names(value)), "=", vapply(value, comma_list, "")))
  }
  if (is.numeric(value) || flag %in% LIST_OPTIONS) {
    return(comma_list(value))
  }
  if (length(value) > 1) {
    refuse(flag, ": takes one value, not ", length(value))
  }
  as_utf8(if (flag %in% PATH_OPTIONS) path.expand(value) else value)
}

comma_list <- function(items) {
  if (is.numeric(items)) {
    return(paste(number_text(items), collapse = ","))
  }
  paste0('"', gsub('"', '""', as_utf8(items), fixed = TRUE), '"', collapse = ",")
}

# Returns numbers as a person has typed them, or else with all their digits.
number_text <- function(numbers) {
  short <- sprintf("%.15g", as.double(numbers))
  ifelse(as.double(short) == numbers, short, sprintf("%.17g", as.double(numbers)))
}
