"""What has changed in a range of keys, and when.

bounds     the revisions that the history covers, and the error for an older one
replay     the one reader of changes, which all the others use
net        what the changes between two revisions add up to
backwards  the changes from the newest to the oldest
times      the revision that was current at a time
"""
