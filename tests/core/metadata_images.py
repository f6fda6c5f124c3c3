"""Builds images of a cluster's metadata."""

from uuid import UUID

from tidegate_core.cluster.metadata.image import MetadataImage, Topic, user_changed
from tidegate_wire.kafka.scram import Credential, Scram


def image_of(*records):
    image = MetadataImage(1)
    for record in records:
        image.apply(*record, 1_000)
    return image


def user(name, salt):
    scram = next(iter(Scram))
    return user_changed(name, {scram: Credential(scram, salt, 4096, b"stored", b"server")})


def topic(name, number, partitions=1, **settings):
    settings = {key.replace("_", "."): value for key, value in settings.items()}
    return Topic(name=name, topic_id=UUID(int=number), replicas=((1,),) * partitions, settings=settings).to_record()
