"""End-to-end tests of jobs that run programs and shell scripts."""
