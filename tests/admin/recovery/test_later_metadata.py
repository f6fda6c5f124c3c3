"""Which users a node gets when a restore undoes a rollback."""

import json

from tests.core.metadata_images import image_of, topic, user
from tidegate_admin.recovery.later_metadata import FOLDER_NAME, copy_to_apply, hand_over, newest_image, prefer_copy
from tidegate_core.cluster.metadata.metadata_log import encode_snapshot
from tidegate_core.partition.data_dir import META_NAME


def test_a_change_after_the_rollback_does_not_revive_a_removed_reader(tmp_path):
    (tmp_path / META_NAME).write_text(json.dumps({"cluster_id": "c1", "node_id": 1}))
    (tmp_path / FOLDER_NAME).mkdir()
    (tmp_path / FOLDER_NAME / "c1").write_bytes(encode_snapshot(image_of(topic("events", 1), user("kept", b"a"))))
    rolled_back = image_of(topic("events", 1), user("kept", b"a"), user("removed", b"a"), user("added", b"a"))
    hand_over(rolled_back, tmp_path)
    assert copy_to_apply(tmp_path, tmp_path, undoes_rollback=False) is None
    prefer_copy(tmp_path, tmp_path)
    image = newest_image("c1", 1, tmp_path, [tmp_path])
    assert list(image.users) == ["kept"]
    assert image.access_changed_ms > rolled_back.access_changed_ms
