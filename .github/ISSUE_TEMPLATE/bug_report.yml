name: Bug report
description: A job or a command failed, hung, or gave a wrong result.
body:
  - type: markdown
    attributes:
      value: >-
        This report will be public. Remove invites (words that begin with `grid1`), secrets and
        private addresses from what you paste. For a security problem, follow SECURITY.md instead.
  - type: textarea
    id: happened
    attributes:
      label: What happened, and what did you expect?
      description: Give the command and its output. If the error is in `grid` itself, add `--debug`.
    validations:
      required: true
  - type: textarea
    id: reproduce
    attributes:
      label: How can we repeat it?
      description: A small script helps most. Say whether it also happens with `python job.py`.
  - type: textarea
    id: doctor
    attributes:
      label: The output of `grid --version` and `grid doctor`
      description: Type both on the machine where it happened.
      render: text
    validations:
      required: true
  - type: textarea
    id: status
    attributes:
      label: The output of `grid status`, and of `grid status JOB` if it concerns a job
      render: text
