"""The Parquet sink: files in a folder or an S3 bucket (docs/data/sinks.md)."""
