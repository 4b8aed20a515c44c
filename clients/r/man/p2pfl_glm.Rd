\name{p2pfl_glm}
\alias{p2pfl_glm}
\alias{p2pfl_coxph}
\title{Regressions and Cox Models}
\description{
  \code{p2pfl_glm} gives what \code{\link{glm}} gives on all members' rows. \code{p2pfl_coxph} gives what
  \code{survival::coxph} gives with each member as a stratum.
}
\usage{
p2pfl_glm(formula, family = stats::gaussian, data, ..., weights = NULL,
          cluster = NULL)
p2pfl_coxph(formula, data, ..., weights = NULL, cluster = NULL)
}
\arguments{
  \item{formula}{with columns, interactions, \code{log}, \code{log1p}, \code{sqrt}, \code{I(x^2)}, \code{factor},
    \code{ns}, \code{bs} and \code{offset}. A Cox model has \code{Surv(time, event)} or \code{Surv(start, stop, event)}
    on the left, and may have \code{strata}. An event may be written as \code{status == 2}.}
  \item{family}{\code{gaussian}, \code{binomial}, \code{poisson} or \code{Gamma("log")}; or
    \code{"negative-binomial"}, \code{"multinomial"} or \code{"ordinal"}. Other links are refused.}
  \item{data}{data frames, or this member's folder; see \code{\link{p2pfl_study}}.}
  \item{\dots}{\code{split}, \code{wait}, and options such as \code{member_intercepts = TRUE}, \code{robust = TRUE},
    \code{where = "age >= 18"} or \code{zph = "log"}; see \code{\link{p2pfl_study}}.}
  \item{weights, cluster}{the name of a column, with or without quotes.}
}
\value{An \link[=p2pfl_answer]{answer} with a row for each coefficient, or a \link[=p2pfl_job]{job}.}
\examples{
if (nzchar(Sys.which("p2pfl"))) {
  members <- split(infert, rep_len(1:3, nrow(infert)))
  fit <- p2pfl_glm(case ~ spontaneous + induced, binomial, members)
  exp(confint(fit))
}
}
