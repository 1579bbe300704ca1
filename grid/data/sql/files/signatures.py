"""Recognises a file's format and compression by its first bytes, which can't lie as a suffix can.

Almost any bytes parse as CSV with one column. A format that we can't read must therefore be
recognised, so that it is refused by its name. The patterns are strict enough not to match the
header of a CSV file: `ORC` alone could begin the column name `ORCID`.
"""

from __future__ import annotations

import re
from typing import IO, Any

import grid
from grid.api.extension import StoredFile
from grid.data.sql import formats
from grid.data.sql.errors import SqlError
from grid.data.sql.readers import inflated

HEAD_BYTES = 512
"""The number of leading bytes that are examined. A tar archive's signature is at offset 257."""
_COMPRESSED = {
    ".gz": rb"\x1f\x8b",
    ".bz2": rb"BZh\d(1AY&SY|\x17rE8P)",
    ".xz": rb"\xfd7zXZ\x00",
    ".zst": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",  # pzstd begins with a skippable frame.
    ".lz4": rb"\x04\x22\x4d\x18",
}
_READABLE = {
    "parquet": rb"PAR1[\x00-\x08\x15\x19]",
    "arrow": rb"ARROW1\x00|\xff\xff\xff\xff...\x00",
    "xlsx": rb"\xd0\xcf\x11\xe0"
    rb"|PK\x03\x04.{26}(\[Content_Types]|_rels/|docProps/|xl/|mimetype.*spreadsheet)",
}
_CONVERT = "Convert it to Parquet or CSV"
_UNPACK = "Unpack it first"
_UNSUPPORTED = (
    ("an Avro file", rb"Obj\x01", ".avro", _CONVERT),
    ("an ORC file", rb"ORC[\x00-\x08\x0b\x0c\x0e-\x1f]|ORC.{0,8}\x00", ".orc", _CONVERT),
    ("a Feather file of version 1", rb"FEA1\x00", "", "Save it again as Feather version 2"),
    ("an encrypted Parquet file", rb"PARE.{0,3}\x00", "", "Decrypt it first"),
    ("an HDF5 file", rb"\x89HDF", ".h5 .hdf5 .hdf", _CONVERT),
    ("a NetCDF file", rb"CDF[\x01\x02\x05]", ".nc", _CONVERT),
    ("a MATLAB file", rb"MATLAB \d\.\d MAT-file", ".mat", _CONVERT),
    ("a Python pickle", rb"\x80[\x02-\x05]", ".pkl .pickle", _CONVERT),
    ("a NumPy file", rb"\x93NUMPY|PK\x03\x04.{26}\w+\.npy", ".npy .npz", _CONVERT),
    ("an R data file", rb"RD[XAB][23]\n|X\n\x00\x00\x00", ".rds .rdata .rda", _CONVERT),
    (
        "a SAS file",
        rb"\x00{12}\xc2\xea\x81\x60|HEADER RECORD\*{7}LIB",
        ".sas7bdat .xpt",
        _CONVERT,
    ),
    ("a Stata file", rb"<stata_dta>|[n-s][\x01\x02]\x01\x00", ".dta", _CONVERT),
    ("an SPSS file", rb"\$FL[23]@", ".sav .zsav", _CONVERT),
    (
        "a SQLite database",
        rb"SQLite format 3\x00",
        "",
        "Name one of its tables, as in sqlite://FILE/TABLE",
    ),
    (
        "a DuckDB database",
        rb".{8}DUCK.{3}\x00",
        ".duckdb",
        "Export a table in DuckDB: COPY t TO 't.parquet'",
    ),
    # `(?!)` never matches, so only the suffix identifies these.
    ("a Word or PowerPoint document", rb"(?!)", ".doc .docx .ppt .pptx", "Save its table as CSV"),
    ("a ZIP archive", rb"PK(\x03\x04|\x05\x06)", ".zip", _UNPACK),
    ("a tar archive", rb".{257}ustar[\x00 ][0 ][0\x00]", ".tar .tgz", _UNPACK),
    ("a 7z archive", rb"7z\xbc\xaf\x27\x1c", ".7z", _UNPACK),
    ("a RAR archive", rb"Rar!\x1a\x07", ".rar", _UNPACK),
    ("a Snappy or Brotli archive", rb"\xff\x06\x00\x00sNaPpY", ".snappy .sz .br", _UNPACK),
    ("a PDF document", rb"%PDF-\d", ".pdf", "Export its table as CSV"),
    ("an image", rb"\x89PNG|\xff\xd8\xff|GIF8[79]a", "", "Choose the data files with a pattern"),
    (
        "an HTML page",
        rb"(?i:(\xef\xbb\xbf)?\s*<(!doctype html|html[ >]|table[ >]))",
        ".html .htm",
        "If it is a download, check its address. Otherwise save its table as CSV",
    ),
    ("an XML file", rb"(\xef\xbb\xbf)?\s*<\?xml ", ".xml", "Convert it to JSON or CSV"),
    (
        "a Git LFS pointer",
        rb"version https://git-lfs\.github\.com/spec/",
        "",
        "Fetch the file that it stands for: git lfs pull",
    ),
)
"""Each format's name, the pattern of its first bytes, its suffixes, and the remedy."""


def identified(file: grid.File) -> tuple[str, grid.File]:
    """Return the format of `file`, and the file under a name whose suffix tells its compression.

    The format is a value of `formats.SUFFIXES`. Raises SqlError if the format is not supported.
    """
    with file.open("rb") as data:
        head = data.read(HEAD_BYTES)
        codec_suffix = _first(_COMPRESSED, head)
        if codec_suffix:
            data.seek(0)
            head = _inflated_head(file.name, data, formats.CODECS[codec_suffix])
    name = file.stem if formats.codec_of(file) else file.name
    format_by_content = _first(_READABLE, head)
    if format_by_content and codec_suffix:
        raise SqlError(f"{file.name} is compressed as a whole, which only text may be. {_UNPACK}")
    format_by_name = formats.of_path(name, "")
    # Programs order the members of a workbook's ZIP archive as they like.
    if not format_by_content and format_by_name == "xlsx" and head.startswith(b"PK"):
        format_by_content = format_by_name
    # Unless both the content and the name are of a readable format, the file may be one to refuse.
    # Readable content is not checked again, or a workbook would be refused as a ZIP archive. The
    # suffix counts if the content is unknown or looks like a workbook, as a Word document does.
    if not format_by_content or not format_by_name:
        refuse_unsupported(
            name, b"" if format_by_content else head, by_suffix=format_by_content in ("", "xlsx")
        )
    # Readers choose the codec by the suffix, so correct a suffix that the content contradicts.
    if formats.CODECS.get(codec_suffix) != formats.codec_of(file):
        file = StoredFile(name + codec_suffix, *file.extents)
    # JSON begins with [ or {, perhaps after a byte order mark, spaces or the zeros of UTF-16.
    is_json = re.match(rb"(\xef\xbb\xbf|\xff\xfe|\xfe\xff)?[\s\x00]*[\[{]", head)
    # Many programs export delimited text under a name that ends in .xls.
    format_by_name = "" if format_by_name == "xlsx" else format_by_name
    return format_by_content or format_by_name or ("json" if is_json else "csv"), file


def refuse_unsupported(name: str, head: bytes, by_suffix: bool = False) -> None:
    """Raise SqlError if the file `name`, which begins with `head`, is in a format that we know but
    can't read. With `by_suffix`, its name counts too.
    """
    matches = [
        (format_name, remedy)
        for format_name, signature, _, remedy in _UNSUPPORTED
        if re.match(signature, head, re.DOTALL)
    ]
    if by_suffix:
        matches += [
            (format_name, remedy)
            for format_name, _, suffixes, remedy in _UNSUPPORTED
            if name.lower().endswith(tuple(suffixes.split()))
        ]
    # The first match is reported, so the content counts before the suffix.
    for format_name, remedy in matches:
        raise SqlError(f"{name} is {format_name}, which can't be read as a table. {remedy}")


def _first(patterns: dict[str, bytes], head: bytes) -> str:
    """Return the key of the first pattern that matches `head`, or ""."""
    return next((key for key, each in patterns.items() if re.match(each, head, re.DOTALL)), "")


def _inflated_head(name: str, data: IO[bytes], codec: str) -> Any:
    try:
        with inflated(data, codec) as text:
            return text.read(HEAD_BYTES)
    except OSError as error:
        # Arrow passes on only the text of zstd's error.
        if "too much memory" in str(error):
            raise SqlError(
                f"{name} was made with zstd --long. To read it, type: pip install backports.zstd"
            ) from None
        raise SqlError(
            f"can't read {name}, a damaged {codec} file: {error}. Replace it with an intact copy"
        ) from None
