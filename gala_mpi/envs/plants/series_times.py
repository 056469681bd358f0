"""Which columns of a series are its time, and the seconds that they stand for. Errors are ValueError."""

from __future__ import annotations

import re
import zoneinfo
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd

from gala_mpi.envs.plants.csv_file import TIME_NAME, TIME_UNITS, Column, CsvFile
from gala_mpi.text_files import excerpt

NUMBER = re.compile(r"[-+]?[\d., ]*([eE][-+]?\d+)?")
MONTH = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
COMPACT_DATE = r"(?:19|20)\d\d(?:0[1-9]|1[0-2])[0-3]\d(?=(?:\d\d){0,3}(?![\d.,]))"
DATE = rf"(?:\d{{1,4}}|{MONTH})[-/. ](?:\d\d?|{MONTH})(?:[-/.]|,? )\d{{1,4}}(?![\d.])|\d{{4}}-\d\d\b|{COMPACT_DATE}"
STAMP = re.compile(rf"^ *({DATE}|)[ T_:,]*(.*)$", re.IGNORECASE | re.MULTILINE)
# pandas takes neither 24:00 nor 13.15, and reads the end of 13:00-14:00 as an offset from UTC.
CLOCK = r"""(?ix) ^(?:(?P<hour>\d\d?|\d+(?=:))
    (?:(?P<mark>[:.]?)(?P<minute>[0-5]\d|(?<=:)\d) (?:(?P=mark)(?P<second>[0-5]?\d(?:\.\d+)?))?)?)?
    \ *(?P<half>[ap]m)? \ *(?P<zone>Z|[a-z]{3,4}|\(.*\))?
    \ *(?:(?P<sign>[-+])(?P<zone_hour>\d\d?):?(?P<zone_minute>\d\d)?)? (?:(?:\ -\ |\u2013|/).*)? \ *(?P<end>)$"""
CERTAIN_DATES = ("%Y-%m-%d", "%Y%m%d", "%Y-%m", "%Y-%b-%d", "%d-%b-%Y", "%b-%d-%Y", "%d-%b-%y")
ORDERS = {"day first": ("%d-%m-%Y", "%d-%m-%y"), "month first": ("%m-%d-%Y", "%m-%d-%y"), "year first": ("%y-%m-%d",)}
CLOCK_PARTS = ("hour|hour.ending|hr|hh|he", "minute", "second")


@dataclass(frozen=True)
class Times:
    """Each row's `seconds`, and its date as the file writes it, if it has one. Dates count from the earliest row."""

    columns: list[Column]
    seconds: Any
    dates: Any = None
    has_zone: bool = True


def read_times(file: CsvFile, names: list[str], time_format: str, zone: str) -> Times:
    """Read the times by the keys `time`, `time_format` and `time_zone` of [series], each of which may be empty."""
    directives = re.findall("%.", time_format)
    if time_format not in ("", *TIME_UNITS, *ORDERS) and not 0 < len(directives) == len(set(directives)):
        raise ValueError(f"time_format must be a unit such as h, {', '.join(ORDERS)}, or a pattern such as %Y-%m-%d")
    columns = [file.column(name) for name in names] or _find_columns(file.columns)
    first = columns[0]
    named = TIME_NAME.fullmatch(first.name)
    unit = (first.unit or (named and named[1]) or first.name).lower()
    unit = time_format if time_format in TIME_UNITS else unit
    is_number = NUMBER.fullmatch(first.cells[0]) and (unit in TIME_UNITS or not _date(first))
    if is_number and len(columns) == 1 and not directives:
        return _read_numbers(file, first, unit, is_chosen=bool(names))
    # Year, month and day may each have a column, and so may hour, minute and second.
    split = 3 if is_number else 1
    texts = first.cells
    if len(columns) > 1:
        rows = zip(*([cell.strip().removesuffix(".0") for cell in one.cells] for one in columns), strict=True)
        joined = (f"{'-'.join(row[:split])} {':'.join(row[split:])}" for row in rows)
        texts = list(map(" ".join, rows) if directives else joined)
    if directives:
        dates = pd.to_datetime(texts, format=time_format, errors="coerce", utc=True).tz_localize(None)
        offsets = pd.Timedelta(0) if "%z" in directives else None
    else:
        dates, offsets = _read_stamps(texts, time_format if time_format in ORDERS else "")
    moments = dates if offsets is None else dates - offsets
    if zone and offsets is None and not dates.hasnans:
        moments = _localise(dates, zone)
    if moments.hasnans:
        row = int(moments.isna().argmax())
        remedy = f"it does not exist in {zone}" if not dates.hasnans else 'set time_format, such as "%Y-%m-%d %H:%M"'
        raise ValueError(f"line {file.lines[row]}: cannot read the time {excerpt(texts[row])!r}; {remedy}")
    seconds = (moments - moments.min()).to_numpy("timedelta64[us]").astype(np.int64) / 1e6
    is_dated = bool(directives) or not _is_clock(first)
    return Times(columns, seconds, dates.to_numpy() if is_dated else None, bool(zone) or offsets is not None)


def _date(column: Column) -> str:
    return str(STAMP.findall(column.cells[0] or " ")[0][0])


def _is_clock(column: Column) -> bool:
    return bool(re.match(r"\d+:\d\d", column.cells[0]))


def _find_columns(columns: list[Column]) -> list[Column]:
    """Choose a column of numbers that is named as a time, or else a date and its clock."""

    def called(*patterns: str) -> list[Column]:
        return [one for pattern in patterns for one in columns if re.fullmatch(pattern, one.name, re.IGNORECASE)]

    named = [column for column in columns if TIME_NAME.fullmatch(column.name)]
    dates, clocks = ([column for column in columns if test(column)] for test in (_date, _is_clock))
    if len(named) == 1 and named[0] not in dates + clocks:
        return named
    dates, clocks = ([column for column in found if column in named] or found for found in (dates, clocks))
    date = dates or (parts if len(parts := called("year", "month", "day")) == 3 else [])
    if dates and _date(dates[0]) != dates[0].cells[0].strip():
        clocks = []
    elif date and not clocks and called(CLOCK_PARTS[0]) and len(set(date[-1].cells)) < len(date[-1].cells):
        date = date + called(*CLOCK_PARTS)
    # T may be a temperature, and a later column in seconds a delay.
    timed = [one for one in called("t") + columns[:1] if one.name == "t" or one.unit in TIME_UNITS][:1]
    if len(dates) < 2 and len(clocks) < 2 and (date or clocks or len(named) < 2) and (found := date + clocks or timed):
        return found
    names = excerpt(", ".join(column.name for column in dates + clocks or named or columns))
    raise ValueError(f'cannot tell which of {names} is the time; set time = "NAME", or time = ["DATE", "CLOCK"]')


def _read_numbers(file: CsvFile, column: Column, unit: str, *, is_chosen: bool) -> Times:
    numbers = np.array(file.numbers(column))
    # So large a number counts from 1970, and only one unit makes it a date between 1973 and 5138.
    since_1970 = [one for one in ("s", "ms", "us", "ns") if 1e8 <= numbers[0] * TIME_UNITS[one] < 1e11]
    if unit not in TIME_UNITS:
        # A spreadsheet counts days from 1900.
        may_be_days = 40_000 < numbers.min() <= numbers.max() < min(50_000, numbers.min() + len(numbers))
        is_seconds = (is_chosen or column.name.lower() in ("t", "time")) and not may_be_days
        if column.unit.lower() not in ("", "utc") or not (since_1970 or is_seconds):
            raise ValueError(f'the unit of {column.name} is unknown; set time_format = "ms", "s", "min", "h" or "d"')
        unit = since_1970[0] if since_1970 else "s"
    seconds = numbers * TIME_UNITS[unit]
    return Times([column], seconds, (seconds * 1e6).astype("datetime64[us]") if unit in since_1970 else None)


def _read_stamps(texts: list[str], order: str) -> tuple[Any, Any]:
    """Return the dates with their clocks, and any offsets from UTC. Each distinct day and clock is parsed once."""
    pieces = np.array(STAMP.split("\0".join(texts).replace("\n", " ").replace("\0", "\n")), object)
    day_of_row, days = pd.factorize(pieces[1::3])
    clock_of_row, clocks = pd.factorize(pieces[2::3])
    clock = pd.Series(clocks, dtype=object).str.replace(",", ".").str.extract(CLOCK)
    parts = clock[["hour", "minute", "second", "zone_hour", "zone_minute"]].astype(float).fillna(0)
    hour, minute, second, zone_hour, zone_minute = parts.to_numpy().T
    hour = np.where(clock["half"].isna(), hour, hour % 12 + 12 * clock["half"].isin(["pm", "PM"]))
    is_valid = clock["end"].notna() & (hour <= 24 if days[0] else clock["mark"] == ":")
    elapsed_us = np.where(is_valid, np.round((hour * 3600 + minute * 60 + second) * 1e6), np.nan)[clock_of_row]
    midnights = _read_days(days, order)[day_of_row] if any(days) else pd.Timestamp(0)
    dates = midnights + pd.to_timedelta(elapsed_us, "us")
    offsets_min = (np.where(clock["sign"] == "-", -1, 1) * (zone_hour * 60 + zone_minute))[clock_of_row]
    # An offset changes twice a year, but the end of an interval with every row.
    is_interval = offsets_min.max() <= 0 and np.mean(np.diff(offsets_min) != 0) > 0.5
    has_offset = (clock["sign"].notna() | clock["zone"].isin(["Z", "UTC", "GMT"])).to_numpy()[clock_of_row]
    if is_interval or not has_offset.any():
        return dates, None
    return dates.where(has_offset), pd.to_timedelta(offsets_min, "min")


def _read_days(days: Any, order: str) -> Any:
    """Read the days in each order that is possible, and refuse them if that gives two results."""
    texts = [re.sub("[-/., ]+", "-", re.sub("(?i)([a-z]{3})[a-z]+", r"\1", day)) for day in days]
    readings = {}
    for name in [order] if order else ["day first"] if re.match(r"\d\d?\.", days[0]) else ORDERS:
        by_format = [pd.to_datetime(texts, format=one, errors="coerce") for one in (*CERTAIN_DATES, *ORDERS[name])]
        readings[name] = pd.DatetimeIndex(np.fmin.reduce([one.to_numpy("datetime64[us]") for one in by_format]))
    best = min(readings.values(), key=lambda dates: dates.isna().sum())
    possible = [name for name, dates in readings.items() if not dates.hasnans]
    if any(not readings[name].equals(best) for name in possible):
        raise ValueError(f"dates like {days[-1]} are ambiguous; set time_format = {' or '.join(map(repr, possible))}")
    return best


def _localise(dates: Any, zone: str) -> Any:
    """Return the moments at which a zone's clocks showed the dates. An hour that comes twice is first summer's."""
    try:
        rules = zoneinfo.ZoneInfo(zone)
    except (KeyError, ValueError, OSError) as error:
        raise ValueError(f'time_zone {excerpt(zone)!r} is unknown; write one like "Europe/Berlin" or "UTC"') from error
    step = 1 if dates[0] <= dates[-1] else -1
    ticks = dates.asi8[::step]
    is_new = np.append(True, ticks[1:] > np.maximum.accumulate(ticks)[:-1])
    return dates.tz_localize(rules, ambiguous=is_new[::step], nonexistent="NaT").tz_convert(None)
