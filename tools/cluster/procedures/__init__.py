"""Operations of several steps on a cluster.

members                  add and remove peers
added_peer_files         the files of peers and groups that come later
replacement, empty_peer  give a peer a new disk; bootstrap or heal a peer whose directory is empty
renewal                  replace controllers that have lost their majority
rolling_upgrade          raise the level
take_backup, backups     back up a cluster; restore one
folder_source            fill a new cluster with the keys of an embedded store
"""
