"""The first task loads the global set of stop words."""

from collections import Counter
from multiprocessing import Pool

_stopwords = None
TEXTS = [
    "The river runs to the sea",
    "A boat on the river and a boat in the harbour",
    "The sea is calm in the morning",
]


def get_stopwords():
    global _stopwords
    if _stopwords is None:
        _stopwords = {"a", "and", "in", "is", "on", "the", "to"}
    return _stopwords


def count_words(text):
    return Counter(word for word in text.lower().split() if word not in get_stopwords())


if __name__ == "__main__":
    totals = Counter()
    with Pool() as pool:
        for counts in pool.imap(count_words, TEXTS):
            totals.update(counts)
    print(f"{len(TEXTS)} texts, {len(get_stopwords())} stop words")
    print(totals.most_common(3))
