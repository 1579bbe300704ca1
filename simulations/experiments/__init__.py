"""Worlds and inputs that test one question, such as how load grows with the grid."""
