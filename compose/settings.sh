# Sourced by the scripts behind the make targets, in this directory.

# setting NAME: print a setting from the environment or else from .env, as Compose would.
setting() {
    printenv "$1" || sed -n "s/^$1=//p" .env | tail -n 1 | sed "s/ #.*//; s/^[\"']//; s/[\"'] *\$//"
}

# A Compose file cannot tell a directory from a bucket, so choose the directory to mount here.
backup_url=$(setting DKV_BACKUP_URL)
backup_path=${backup_url#file://}
case $backup_path in
"" | *://*) ;;
[/.~]*) export DKV_BACKUP_DIRECTORY="$backup_path" ;;
*) export DKV_BACKUP_DIRECTORY="./$backup_path" ;; # A bare name would denote a volume.
esac
