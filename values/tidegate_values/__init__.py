"""Says what the values of an event mean. Every reader asks here. It does no I/O, and needs no Kafka library.

event        an event, as every reader gets it
payloads/    the one function that turns an event into values
mappings     what the operator declares about topics, and `mapping_fields` about fields
sensors/     which sensor a value belongs to, and `display_names` what people call it
counters     by how much a counter has risen
holding      how long a value stands for its sensor
"""
