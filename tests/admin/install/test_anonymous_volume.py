"""A new edge refuses a volume that the next container would not get."""

from pathlib import Path

import pytest

from tidegate_admin.install.container_edge.anonymous_volume import anonymous_volume_of

VOLUME, ID = Path("/var/lib/tidegate"), 64 * "a"


def mountinfo(*mounts):
    rows = [("/", "/"), *mounts]
    return "".join(f"1 1 8:1 {source} {point} rw - ext4 /dev/sda1 rw\n" for source, point in rows)


@pytest.mark.parametrize(
    ("source", "is_anonymous"),
    [
        (f"/var/lib/docker/volumes/{ID}/_data", True),
        (f"/var/lib/containerd/io.containerd.grpc.v1.cri/containers/{ID}/volumes/{ID}", True),
        ("/var/lib/kubelet/pods/7/volumes/kubernetes.io~empty-dir/data", True),
        ("/var/lib/docker/volumes/edge/_data", False),
        (f"/srv/{ID}/edge", False),
    ],
)
def test_the_source_of_a_mount_shows_whether_it_has_a_name(source, is_anonymous):
    assert anonymous_volume_of(VOLUME / "edge", mountinfo((source, VOLUME))) == (VOLUME if is_anonymous else None)


def test_only_the_mount_that_holds_the_path_counts():
    mounts = mountinfo((f"/volumes/{ID}/_data", VOLUME), ("/volumes/edge/_data", VOLUME / "edge"))
    assert anonymous_volume_of(VOLUME / "edge/log", mounts) is None
    assert anonymous_volume_of(Path("/data"), mounts) is None
    assert anonymous_volume_of(VOLUME / "etc", mounts) == VOLUME
    assert anonymous_volume_of(VOLUME, "") is None
