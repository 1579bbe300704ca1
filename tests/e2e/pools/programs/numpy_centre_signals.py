"""The tasks subtract the mean from their arrays in place."""

from multiprocessing import Pool

import numpy as np


def dominant_bin(signal):
    signal -= signal.mean()
    return int(np.abs(np.fft.rfft(signal)).argmax())


if __name__ == "__main__":
    rate = 128
    signals = [
        2.0 + np.sin(2 * np.pi * hertz * np.arange(size) / rate)
        for hertz, size in [(5, 128), (12, 256), (30, 512)]
    ]
    with Pool(2) as pool:
        bins = pool.map(dominant_bin, signals)
    for signal, peak in zip(signals, bins, strict=True):
        print(f"{signal.shape[0]} samples of {signal.dtype}: {peak * rate / signal.size:.1f} Hz")
