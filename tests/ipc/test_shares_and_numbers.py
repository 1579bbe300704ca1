"""The texts of shares, and the numbers of jobs."""

import pytest

from grid.ipc import job_numbers, shares

ADA, BOB = b"\xaa" * 20, b"\xbb" * 20


def test_job_gets_the_plain_shares_and_those_of_its_owner() -> None:
    texts = ["/a", "/me@home:rw", shares.limited("/b:rw", ADA.hex()), f"/c:ro@{ADA.hex()}"]
    assert shares.for_owner(texts, ADA) == ("/a", "/me@home:rw", "/b:rw", "/c")
    assert shares.for_owner(texts, BOB) == shares.for_owner(texts, b"") == ("/a", "/me@home:rw")


@pytest.mark.parametrize("job", ["0" * 64, "f" * 64, "0123abc" + "7" * 57])
def test_number_leads_back_to_its_job_and_fits_32_bits(job: str) -> None:
    number = job_numbers.number_of(job)
    assert job_numbers.id_start(str(number)) == job[:7]
    assert number + job_numbers.ARRAY_RUNS_MAX < 2**31


@pytest.mark.parametrize("text", ["7", "099999999", "999999999", "12345678a", "١٢٣٤٥٦٧٨٩"])
def test_other_text_is_no_number(text: str) -> None:
    assert job_numbers.id_start(text) == ""
