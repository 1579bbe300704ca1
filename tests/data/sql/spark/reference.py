"""Asks PySpark for the answers to `queries.txt`. It imports nothing of the project.

Its arguments are the Parquet file of the table `t`, and the JSON file to write.
"""

import json
import os
import sys
import time
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any


def queries() -> list[str]:
    """Return the queries. A line that is no SELECT stands for that expression in each row."""
    lines = Path(__file__).with_name("queries.txt").read_text().splitlines()
    return [
        line if line.startswith("SELECT") else f"SELECT id, {line} FROM `t`"
        for line in lines
        if line and not line.startswith("#")
    ]


def _plain(value: Any) -> Any:
    if isinstance(value, dict):
        return _plain([*value.values()])
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, float | Decimal):
        return int(value) if value % 1 == 0 else float(f"{float(value):.12g}")
    return str(value) if isinstance(value, date) or hasattr(value, "days") else value


def answer(query: str, rows: Any) -> str:
    """Return `rows` as text that is equal for equal values, whatever their types of number."""
    texts = [json.dumps(_plain(row), default=repr) for row in rows]
    is_ordered = "ORDER BY" in query.rpartition(")")[2]
    return " ".join(texts if is_ordered else sorted(texts))


def session(table: str) -> Any:
    """Start Spark on loopback, with `table` as `t`."""
    os.environ.update(SPARK_LOCAL_IP="127.0.0.1", TZ="UTC")
    time.tzset()
    from pyspark.sql import SparkSession

    settings = {
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.driver.host": "127.0.0.1",
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1",
        "spark.ui.enabled": "false",
        "spark.sql.shuffle.partitions": "1",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.parquet.inferTimestampNTZ.enabled": "false",
    }
    spark = SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()
    spark.read.parquet(table).createOrReplaceTempView("t")
    return spark


if __name__ == "__main__":
    spark = session(sys.argv[1])
    answers = {query: answer(query, spark.sql(query).collect()) for query in queries()}
    Path(sys.argv[2]).write_text(json.dumps(answers, indent=0) + "\n")
    spark.stop()
