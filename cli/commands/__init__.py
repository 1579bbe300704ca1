"""The commands of the program `grid`, with one file for each group."""
