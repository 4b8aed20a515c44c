\name{p2pfl_job}
\alias{p2pfl_job}
\title{Pick Up a Job}
\description{
  Returns the answer of a study that any member has proposed, also in a later session of R. A job goes on if you stop
  waiting for it. This package approves nothing: the other members run \code{p2pfl approve}.
}
\usage{
p2pfl_job(folder, id, wait = TRUE)
}
\arguments{
  \item{folder}{the path of this member's folder, or a job that an earlier call has returned.}
  \item{id}{the job's id, or its first four or more characters.}
  \item{wait}{how long to wait: \code{TRUE} for the job's end, \code{FALSE}, or a number of seconds.}
}
\value{
  The \link[=p2pfl_answer]{answer}. For a job that has not ended, a list of the class \code{p2pfl_job} with its
  \code{id}, its \code{state}, and whom it \code{waits_for}. A job that was refused or has failed is an error.
}
\examples{
\dontrun{
job <- p2pfl_glm(relapse ~ age, binomial, "clinic-a", wait = FALSE)
fit <- p2pfl_job("clinic-a", job$id)
}
}
