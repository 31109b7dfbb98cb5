"""The web application behind `dkvctl dashboard`: a live view of a cluster, its log and its keys.

The dashboard is an ordinary dkv client, so it shows only what its certificate may read. Pollers
(`poller`) keep an in-memory model of the cluster (`model`) up to date. The web server (`listener`,
`routes`) streams the model's changes (`feed`) to the JavaScript frontend in `page/`.
"""
