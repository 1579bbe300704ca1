"""Sends models from the Hugging Face Hub with a job, for `--file hf://ORG/MODEL`.

Only the submitting machine talks to the hub, so the user's token stays there. The model's files
become input files of the job, under names that begin with `patterns.MODELS`. On each machine,
`grid.worker.model_cache` then presents them as a Hugging Face cache.

- `attach.py` chooses and downloads the files, and adds them to a submission. Start there.
- `urls.py` parses `hf://` URLs.
- `hub.py` starts the program `hub_client.py`, which calls the library `huggingface_hub`.
"""
