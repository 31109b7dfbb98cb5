"""`dkvctl dashboard`: show the cluster, its log and its keys on a web page, live.

The dashboard is an ordinary client with a certificate. It shows only what the nodes tell that
certificate.
"""
