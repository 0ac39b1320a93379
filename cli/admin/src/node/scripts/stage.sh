# Writes stdin to the executable $1, if it has the SHA-256 $2 after the command $3 has decoded it.
rm -rf "${1%/*}"
mkdir -p "${1%/*}"
$3 >"$1.partial" && [ "$(sha256sum <"$1.partial" | cut -c 1-64)" = "$2" ] || {
    rm -rf "${1%/*}"
    echo "the upload is incomplete"
    exit 1
}
chmod 755 "$1.partial"
mv "$1.partial" "$1"
