"""Times each feature through each interface, on a small and a large input, beside etcd.

`rows` is the table of features, `inputs` writes their data, `scene` starts the servers, and
`interfaces` runs and times one cell of the table.
"""
