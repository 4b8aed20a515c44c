"""What each member of a training on a table gives, gains and pays."""
