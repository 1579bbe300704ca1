"""A variable is a secret if a whole word of its name says so."""

import pytest

from grid.ipc.secrets import is_secret_variable

SECRETS = """
TOKEN HF_TOKEN OPENAI_API_KEY apiKey APIKEY AWS_SECRET_ACCESS_KEY PGPASSWORD MYSQL_PWD db.password
GITHUB_PAT DB_PASS TOKEN2 ClientSecret GH_CREDENTIALS SENTRY_DSN
"""
OTHERS = "MAX_TOKENS TOKENIZERS_PARALLELISM KEYBOARD MONKEY PWD PATH PASSES BYPASS AUTHOR RATE"


@pytest.mark.parametrize("name", SECRETS.split())
def test_name_marks_a_secret(name):
    assert is_secret_variable(name)


@pytest.mark.parametrize("name", OTHERS.split())
def test_name_marks_no_secret(name):
    assert not is_secret_variable(name)
