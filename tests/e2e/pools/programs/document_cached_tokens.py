"""The tasks fill a cached property of each document, and two maps use it."""

import re
from functools import cached_property, partial
from multiprocessing import Pool


class Document:
    def __init__(self, title, body):
        self.title = title
        self.body = body

    @cached_property
    def tokens(self):
        return re.findall(r"[a-z]+", self.body.lower())


def terms(document):
    return set(document.tokens)


def unique_terms(document, frequency):
    return sorted({token for token in document.tokens if frequency[token] == 1})


if __name__ == "__main__":
    corpus = [
        Document("bread", "Mix flour, water and salt. Bake."),
        Document("pasta", "Mix flour and eggs. Boil in water."),
        Document("soup", "Boil leeks in water and add salt."),
    ]
    with Pool(2) as pool:
        sets = pool.map(terms, corpus)
        frequency = {term: sum(term in found for found in sets) for term in set().union(*sets)}
        keywords = pool.map(partial(unique_terms, frequency=frequency), corpus)
    for document, words in zip(corpus, keywords, strict=True):
        print(document.title, len(document.tokens), words)
