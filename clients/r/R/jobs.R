# Waits for a job among real members, and picks up its answer.

OPEN_STATES <- c("waiting", "signing", "running")

# The seconds between two looks at a job grow from the first of these to the second.
FIRST_LOOK <- 5
LONGEST_LOOK <- 60

p2pfl_job <- function(folder, id, wait = TRUE) {
  if (inherits(folder, "p2pfl_job")) {
    return(p2pfl_job(folder$folder, folder$id, wait))
  }
  if (missing(id) || !is.character(folder) || !is.character(id) || length(c(folder, id)) != 2) {
    refuse("name this member's folder and the job's id, both as text; `p2pfl jobs FOLDER` lists the jobs")
  }
  folder <- normalizePath(folder, mustWork = FALSE)
  job <- awaited_job(folder, id, seconds_to_wait(wait))
  if (job$state %in% OPEN_STATES) {
    return(structure(c(job, folder = folder), class = "p2pfl_job"))
  }
  if (job$state != "done") {
    reasons <- c(job$problem, sprintf("%s: %s", names(job$refused), unlist(job$refused)))
    refuse("job ", short_id(job$id), " has no result: ", paste(c(job$state, reasons[nzchar(reasons)]), collapse = "; "))
  }
  home <- if (dir.exists(folder)) folder else dirname(folder) # p2pfl also takes the path of peer.toml.
  path <- file.path(home, "jobs", job$id, "answer", "answer.json")
  if (!file.exists(path)) {
    refuse("job ", short_id(job$id), " has no answer here; name a study in which this member took part")
  }
  json <- jsonlite::read_json(path)
  own_warnings <- file.path(dirname(path), "OWN-WARNINGS.txt")
  if (file.exists(own_warnings)) {
    json$own_warnings <- readLines(own_warnings, encoding = "UTF-8")
  }
  new_answer(json, job$judgment, folder = dirname(path), job = job$id)
}

seconds_to_wait <- function(wait) {
  if (!is.logical(wait) && !is.numeric(wait) || !isTRUE(wait >= 0)) {
    refuse("wait: needs TRUE, FALSE, or a number of seconds")
  }
  if (isTRUE(wait)) Inf else as.double(wait)
}

# Returns a job's JSON once it has ended, or after so many seconds. R reads a command's lines only at its end, so
# the wait is cut into parts, and each tells what the job waits for.
awaited_job <- function(folder, id, seconds) {
  deadline <- proc.time()[["elapsed"]] + seconds
  look <- FIRST_LOOK
  told <- ""
  while ((left <- deadline - proc.time()[["elapsed"]]) > 0) {
    run <- run_p2pfl(c("jobs", "--json", "--wait", "--", folder, id), timeout = ceiling(min(look, left)))
    if (run$status != TIMED_OUT) {
      return(json_of(run))
    }
    statuses <- run$lines[sub(":.*", "", run$lines) %in% OPEN_STATES]
    if (length(statuses) && statuses[length(statuses)] != told) {
      told <- statuses[length(statuses)]
      message(told)
    }
    look <- min(2 * look, LONGEST_LOOK)
  }
  json_of(run_p2pfl(c("jobs", "--json", "--", folder, id)))
}

short_id <- function(id) {
  substr(id, 1, 8)
}

pick_up_call <- function(folder, id) {
  deparse1(call("p2pfl_job", folder, short_id(id)))
}

print.p2pfl_job <- function(x, ...) {
  print_lines(c(
    paste0("job ", short_id(x$id), ": ", x$title),
    paste0("state: ", x$state),
    if (length(x$waits_for)) paste("waits for", toString(x$waits_for)),
    x$problem[nzchar(x$problem)],
    verdict_lines(x$judgment),
    paste(pick_up_call(x$folder, x$id), "waits for its answer")
  ))
  invisible(x)
}

summary.p2pfl_job <- function(object, ...) {
  refuse("job ", short_id(object$id), " has no answer yet; ", pick_up_call(object$folder, object$id), " waits for it")
}

coef.p2pfl_job <- summary.p2pfl_job
