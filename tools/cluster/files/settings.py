"""The files of a cluster, as the other tools use them. docs/reference/settings.md has all keys.

There is no `__all__`, which would offer these names to programs.
"""

from shardkv.tools.cluster.files.certificates import generate_certificate_files as generate_certificate_files
from shardkv.tools.cluster.files.manifest import GroupSpec as GroupSpec
from shardkv.tools.cluster.files.manifest import Manifest as Manifest
from shardkv.tools.cluster.files.manifest import need_manifest as need_manifest
from shardkv.tools.cluster.files.manifest import new_cluster_id as new_cluster_id
from shardkv.tools.cluster.files.manifest import read_manifest as read_manifest
from shardkv.tools.cluster.files.manifest import write_manifest as write_manifest
from shardkv.tools.cluster.files.peer_file import AUTO_UPDATED_SETTING_COMMENT as AUTO_UPDATED_SETTING_COMMENT
from shardkv.tools.cluster.files.peer_file import SETTINGS_FORMAT as SETTINGS_FORMAT
from shardkv.tools.cluster.files.peer_file import read_settings as read_settings
from shardkv.tools.cluster.files.peer_file import settings_text as settings_text
from shardkv.tools.cluster.files.peer_file import write_peer_settings as write_peer_settings
from shardkv.tools.cluster.files.setting_table import CLUSTER_ID_BYTES as CLUSTER_ID_BYTES
from shardkv.tools.cluster.files.setting_table import CONFIG_STORE_KINDS as CONFIG_STORE_KINDS
from shardkv.tools.cluster.files.setting_table import MAX_GROUP_PEERS as MAX_GROUP_PEERS
from shardkv.tools.cluster.files.setting_table import MAX_INCARNATION as MAX_INCARNATION
from shardkv.tools.cluster.files.setting_table import MAX_KEPT_EXPORTS as MAX_KEPT_EXPORTS
from shardkv.tools.cluster.files.setting_table import MAX_SHARDS as MAX_SHARDS
from shardkv.tools.cluster.files.token_files import new_token as new_token
from shardkv.tools.cluster.files.token_files import operator_token_for_new_cluster as operator_token_for_new_cluster
from shardkv.tools.cluster.files.token_files import read_token as read_token
from shardkv.tools.cluster.files.token_files import set_token_env_for_new_clusters as set_token_env_for_new_clusters
