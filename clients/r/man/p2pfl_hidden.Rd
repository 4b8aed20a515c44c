\name{p2pfl_hidden}
\alias{p2pfl_hidden}
\title{Which Cells Are Hidden}
\description{
  A number that too few rows stand behind is hidden. It is \code{NA}, and prints as \code{hidden}. A number that does not
  exist, such as a median that is not reached, is \code{NA} too, and prints as an empty cell. This function tells the two
  apart.
}
\usage{
p2pfl_hidden(x)
}
\arguments{
  \item{x}{a table of an answer, or one of its columns.}
}
\details{
  The mark stays with a cell when rows are chosen, sorted or joined, and in \code{saveRDS}. \code{write.csv} loses it, so
  write \code{format(x, digits = 15)}. In a column of texts, every \code{NA} is a hidden cell.
}
\value{A logical matrix for a table, and a logical vector for a column.}
\examples{
p2pfl_hidden(c(1, NA))
}
