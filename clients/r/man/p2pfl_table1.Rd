\name{p2pfl_table1}
\alias{p2pfl_table1}
\title{Table 1}
\description{Describes columns over all members' rows, for each group, and with standardized differences.}
\usage{
p2pfl_table1(formula, data, ..., weights = NULL)
}
\arguments{
  \item{formula}{\code{~ age + sex}, or \code{~ age + sex | arm} for groups. A dot stands for all columns but keys and
    free text.}
  \item{data}{data frames, or this member's folder; see \code{\link{p2pfl_study}}.}
  \item{\dots}{\code{split}, \code{wait}, and options such as \code{quantiles}; see \code{\link{p2pfl_study}}.}
  \item{weights}{the name of a column, with or without quotes.}
}
\value{
  An \link[=p2pfl_answer]{answer} of texts, as in a paper, or a \link[=p2pfl_job]{job}. The tables \code{numbers} and
  \code{levels} of its \code{summary} have the numbers with all digits.
}
\examples{
if (nzchar(Sys.which("p2pfl"))) {
  members <- split(infert, rep_len(1:3, nrow(infert)))
  p2pfl_table1(~ age + education | case, members)
}
}
