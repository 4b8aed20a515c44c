# Draws the plots of an answer from their points.

plot.p2pfl_answer <- function(x, which = 1, ...) {
  plots <- answer_of(x)$plots
  names(plots) <- vapply(plots, `[[`, "", "name")
  if (!length(plots)) {
    refuse("this answer has no plot; summary() has its tables")
  }
  if (!isTRUE(which %in% c(names(plots), seq_along(plots)))) {
    refuse("which: needs the number or the name of a plot: ", toString(names(plots)))
  }
  chosen <- plots[[which]]
  series <- lapply(chosen$series, function(each) {
    points <- lapply(each[c("x", "y", "low", "high")], function(cells) new_column(cells, logical(length(cells))))
    c(points, list(label = each$label, names = as.character(each$names)))
  })
  labels <- list(main = chosen$title, xlab = chosen$x_label, ylab = chosen$y_label)
  given <- list(...)
  settings <- c(given, labels[!names(labels) %in% names(given)])
  if (chosen$kind %in% c("forest", "bars")) {
    draw_estimates(series, settings)
  } else {
    draw_curves(series, settings, type = if (chosen$kind == "steps") "s" else "l")
  }
  invisible(x)
}

joined_points <- function(series, keys) {
  unlist(lapply(series, `[`, keys), use.names = FALSE)
}

draw_curves <- function(series, settings, type) {
  x <- range(joined_points(series, "x"), na.rm = TRUE)
  y <- range(joined_points(series, c("y", "low", "high")), na.rm = TRUE)
  do.call(graphics::plot.default, c(list(quote(x), quote(y), type = "n"), settings))
  for (at in seq_along(series)) {
    curve <- series[[at]]
    graphics::lines(curve$x, curve$y, type = type, col = at, lwd = 2)
    for (limit in Filter(length, curve[c("low", "high")])) {
      graphics::lines(curve$x, limit, type = type, col = at, lty = "dotted")
    }
  }
  if (length(series) > 1) {
    graphics::legend("topright", joined_points(series, "label"), col = seq_along(series), lwd = 2, bty = "n")
  }
}

draw_estimates <- function(series, settings) {
  # dotchart() draws its first point at the bottom.
  estimates <- rev(joined_points(series, "x"))
  low <- rev(joined_points(series, "low"))
  high <- rev(joined_points(series, "high"))
  if (is.null(settings[["xlim"]])) {
    settings[["xlim"]] <- range(0, estimates, low, high, na.rm = TRUE)
  }
  do.call(graphics::dotchart, c(list(estimates, rev(joined_points(series, "names")), pch = 19), settings))
  graphics::abline(v = 0, lty = "dashed")
  if (length(low) == length(estimates)) {
    graphics::segments(low, seq_along(low), high)
  }
}
