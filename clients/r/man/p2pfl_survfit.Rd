\name{p2pfl_survfit}
\alias{p2pfl_survfit}
\title{Survival Curves}
\description{
  Estimates a curve for each group, its median, and the log-rank test with each member as a stratum. By default a curve
  is a life table, which shows no single event. \code{every_event = TRUE} gives the Kaplan-Meier curve of
  \code{survival::survfit} with \code{conf.type = "log-log"}, and shows the time of each event to all members.
}
\usage{
p2pfl_survfit(formula, data, ..., weights = NULL)
}
\arguments{
  \item{formula}{\code{Surv(time, event) ~ 1}, or with one column of groups on the right. \code{Surv} may also have a
    start, and an event such as \code{status == 2}.}
  \item{data}{data frames, or this member's folder; see \code{\link{p2pfl_study}}.}
  \item{\dots}{\code{split}, \code{wait}, and options such as \code{times} or \code{competing}; see
    \code{\link{p2pfl_study}}.}
  \item{weights}{the name of a column, with or without quotes.}
}
\value{An \link[=p2pfl_answer]{answer} with a row for each point of the curves, or a \link[=p2pfl_job]{job}.}
\examples{
\dontrun{
curves <- p2pfl_survfit(Surv(days, died) ~ arm, "clinic-a", times = 365)
summary(curves)$times
plot(curves)
}
}
