"""The tasks store compiled patterns in a dictionary on the class."""

import re
from multiprocessing import Pool
from typing import ClassVar

LOG = [
    "GET /index.html 200 12ms",
    "POST /login 401 48ms",
    "GET /report 500 930ms",
    "GET /logo.png 200 3ms",
]


class Rule:
    compiled: ClassVar[dict] = {}

    def __init__(self, label, pattern):
        self.label = label
        self.pattern = pattern

    def matches(self, line):
        if self.pattern not in Rule.compiled:
            Rule.compiled[self.pattern] = re.compile(self.pattern)
        return Rule.compiled[self.pattern].search(line) is not None


def count_matches(rule):
    return sum(rule.matches(line) for line in LOG)


if __name__ == "__main__":
    rules = [Rule("error", r" [45]\d\d "), Rule("slow", r"\d{3,}ms"), Rule("read", r"^GET")]
    with Pool() as pool:
        counts = pool.map(count_matches, rules)
    for rule, count in zip(rules, counts, strict=True):
        example = next(line for line in LOG if rule.matches(line))
        print(f"{rule.label}: {count} of {len(LOG)}, such as {example!r}")
