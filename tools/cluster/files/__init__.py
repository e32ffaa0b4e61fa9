"""The files and directories of a cluster. Nothing here uses the network or starts a process.

toml_file, toml_edit          read, write and change TOML files
setting_table                 one row for each key of the settings files
peer_file, peer_options       the settings of a peer, from its file or from options
manifest                      `cluster.toml`
token_files, certificates     the secrets beside it
settings                      what other tools use of the modules above
claim                         make a folder the directory of a cluster
peer_directory, stored_level  whose data a directory has, at which level, and how it is set aside
"""
