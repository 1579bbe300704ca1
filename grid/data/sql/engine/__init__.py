"""Sets DataFusion up inside one task."""
