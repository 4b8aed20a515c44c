\name{p2pfl_answer}
\alias{p2pfl_answer}
\alias{summary.p2pfl_answer}
\alias{confint.p2pfl_answer}
\alias{plot.p2pfl_answer}
\title{The Answer of a Study}
\description{
  An answer is the data frame of the study's first table. It prints below its warnings, with its notes, and with the verdict on what the
  study can show of a person. Models also have \code{coef}, \code{vcov}, \code{nobs}, \code{logLik} and \code{AIC}.
}
\usage{
\method{summary}{p2pfl_answer}(object, ...)
\method{confint}{p2pfl_answer}(object, parm, level = 0.95, ...)
\method{plot}{p2pfl_answer}(x, which = 1, ...)
}
\arguments{
  \item{object, x}{an answer.}
  \item{parm}{names or numbers of coefficients; by default all.}
  \item{level}{the confidence level.}
  \item{which}{the number or the name of a plot.}
  \item{\dots}{for \code{plot}, graphical parameters such as \code{main}.}
}
\details{
  Coefficients have p2pfl's names, such as \code{Intercept} and \code{job[nurse]}; with \code{by}, the group stands in
  front. \code{vcov} is \code{NA} where the study has no covariance: between groups, and in a meta-analysis.
}
\value{
  \code{summary} returns a list with each table as a data frame, by its name, and with \code{warnings}, \code{notes}, \code{judgment}
  (the verdict) and \code{about} (the title, the members, the job's id, and the folder with the files).
  \code{confint} returns Wald's intervals, with Student's t where the table of coefficients has it.
  With noise, a regression is the fit of the rows within limits; the results of \code{coef} and \code{confint} name these
  in their attribute \code{"rows in the fit"}.
}
\seealso{\code{\link{p2pfl_hidden}}}
