"""Examine the log directories of many brokers, for ``inspect-db fleet`` and ``export``.

pyarrow writes the exports as Parquet, DuckDB queries them, and Dask distributes the work.

==============  ==========================================================================
``columns``     the exported tables, and the types of their columns
``tables``      the conversion of rows, and the writing of Parquet files
``exports``     the export directory: staging the files of one broker, and publishing them
``query``       SQL over all exports
``board``       checks one source, and produces its line of the status table
``processes``   runs tasks in child processes, so that one bad source cannot end the run
``cluster``     sends the same tasks to the workers of a Dask scheduler
==============  ==========================================================================

These three libraries are the optional extra ``fleet``. Call ``extras.require_module()`` before you
import ``tables``, ``query`` or ``cluster``.
"""
