"""Decides whom this peer trusts and what each member may do here."""
