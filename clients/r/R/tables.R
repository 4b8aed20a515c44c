# The tables of an answer as data frames, and the mark of a hidden number.

# R's NA is a NaN with 1954 in its lower half. A hidden number is an NA with "h" in its upper half, which R ignores.
# Unlike an attribute of the table, this mark stays with the cell when rows are sorted, chosen, joined or saved.
HIDDEN_BYTES <- as.raw(c(0xa2, 0x07, 0x00, 0x00, 0x68, 0x00, 0xf8, 0x7f))
MARK_AT <- 5

hidden_number <- function() {
  readBin(HIDDEN_BYTES, "double", endian = "little")
}

p2pfl_hidden <- function(x) {
  if (is.data.frame(x)) {
    marks <- as.logical(unlist(lapply(x, p2pfl_hidden)))
    return(matrix(marks, nrow(x), ncol(x), dimnames = list(NULL, names(x))))
  }
  if (!is.double(x)) {
    return(is.na(x) & is.character(x))
  }
  bytes <- matrix(writeBin(as.vector(x), raw(), endian = "little"), nrow = 8)
  is.na(x) & bytes[MARK_AT, ] == HIDDEN_BYTES[MARK_AT]
}

new_table <- function(json) {
  is_hidden <- matrix(FALSE, length(json$rows), length(json$columns))
  is_hidden[matrix(as.integer(unlist(json$hidden)) + 1, ncol = 2, byrow = TRUE)] <- TRUE
  columns <- lapply(seq_along(json$columns), function(at) {
    cells <- lapply(json$rows, `[[`, at)
    if (is.null(json$hidden)) { # Release 0.2 did not list them.
      return(new_column(cells, vapply(cells, identical, TRUE, "hidden")))
    }
    new_column(cells, is_hidden[, at])
  })
  structure(
    columns,
    names = as.character(json$columns), row.names = seq_along(json$rows), class = c("p2pfl_table", "data.frame")
  )
}

# Returns numbers, or texts if any cell is one. An empty cell is NA among numbers, and "" among texts.
new_column <- function(cells, is_hidden) {
  has_value <- lengths(cells) > 0 & !is_hidden
  if (any(vapply(cells[has_value], is.character, TRUE))) {
    column <- character(length(cells))
    column[is_hidden] <- NA
  } else {
    column <- rep(NA_real_, length(cells))
    column[is_hidden] <- hidden_number()
  }
  column[has_value] <- unlist(cells[has_value])
  column
}

format.p2pfl_table <- function(x, digits = 4, ...) {
  texts <- lapply(x, function(column) {
    text <- as.character(column)
    if (is.numeric(column)) {
      text <- vapply(column, format, "", digits = digits, scientific = 2)
    }
    text[is.na(column)] <- ""
    text[p2pfl_hidden(column)] <- "hidden"
    text
  })
  structure(texts, names = names(x), row.names = seq_len(nrow(x)), class = "data.frame")
}

print.p2pfl_table <- function(x, digits = 4, ...) {
  texts <- format.p2pfl_table(x, digits)
  columns <- lapply(seq_along(x), function(at) {
    format(encodeString(c(names(x)[at], texts[[at]])), justify = if (is.numeric(x[[at]])) "right" else "left")
  })
  writeLines(trimws(do.call(paste, c(columns, sep = "  ")), "right"))
  invisible(x)
}

# Prints lines without the control codes that other members may have put into them.
print_lines <- function(lines) {
  writeLines(encodeString(as.character(lines)))
}
