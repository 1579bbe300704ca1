"""The tasks cache suggestions in a global that the initializer creates."""

import difflib
from multiprocessing import Pool

vocabulary = None
suggestions = None


def init_worker(words):
    global vocabulary, suggestions
    vocabulary = words
    suggestions = {}


def correct(line):
    for word in line.split():
        if word not in suggestions:
            matches = difflib.get_close_matches(word, vocabulary, n=1)
            suggestions[word] = matches[0] if matches else word
    return " ".join(suggestions[word] for word in line.split())


def main():
    words = ["the", "quick", "brown", "fox", "jumps", "over", "lazy", "dog"]
    lines = ["the quikc fox", "lazzy brwon dog", "the fox jmups ovre the lazzy dog"]
    with Pool(2, initializer=init_worker, initargs=(words,)) as pool:
        for line, fixed in zip(lines, pool.imap(correct, lines), strict=True):
            print(f"{line} -> {fixed}")
    print(f"checked {len(lines)} lines against {len(words)} words")


if __name__ == "__main__":
    main()
