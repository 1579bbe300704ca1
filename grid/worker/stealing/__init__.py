"""Work stealing: how an idle peer gets tasks of a job that another peer leads."""
