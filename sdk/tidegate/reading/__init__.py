"""The inside of `Consumer`: it reads partitions with librdkafka, and buffers their events for the application."""
