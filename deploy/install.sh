#!/bin/sh
# Installs `orlop` from a release: all commands on Linux, the client commands on macOS.
# Nothing is installed unless the archive has the checksum in SHA256SUMS, and its executable runs on this host.
set -eu

# The copy in a release has the URL of that release here.
RELEASE_URL=''

usage() {
    cat <<END
Usage: install.sh [--from URL|DIRECTORY] [--bin-dir DIRECTORY] [--unit-dir DIRECTORY]

  --from       Location of SHA256SUMS and the archives. Default: ${RELEASE_URL:-none}
  --bin-dir    Directory for the executable. Default: /usr/local/bin
  --unit-dir   Also install the systemd units, usually into /etc/systemd/system. None is enabled
END
}

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null 2>&1
}

parse_arguments() {
    from=$RELEASE_URL bin_dir=/usr/local/bin unit_dir=''
    while [ $# -gt 0 ]; do
        case $1 in
        --from) from=${2:-} ;;
        --bin-dir) bin_dir=${2:-} ;;
        --unit-dir) unit_dir=${2:-} ;;
        -h | --help) usage && exit 0 ;;
        *) fail "unknown argument $1; see --help" ;;
        esac
        [ -n "${2:-}" ] || fail "$1 needs a value"
        shift 2
    done
    from=${from%/}
    case $from in
    '') fail "this copy of the script belongs to no release; name one with --from URL or --from DIRECTORY" ;;
    https://* | http://127.0.0.1:*) has curl || fail "cannot download from $from: curl is not installed" ;;
    # Whoever can change the archive on its way can also change its checksum.
    *://*) fail "cannot download from $from: the URL must begin with https://" ;;
    esac
}

# Sets `platform` to the name of this host's platform in the file names of a release.
detect_platform() {
    host="$(uname -s) $(uname -m)"
    case $host in
    'Linux x86_64') platform=linux-amd64 ;;
    'Linux aarch64' | 'Linux arm64') platform=linux-arm64 ;;
    'Darwin x86_64') platform=darwin-amd64 ;;
    'Darwin arm64') platform=darwin-arm64 ;;
    *) fail "cannot install on $host: this script supports Linux and macOS, on amd64 and arm64" ;;
    esac
}

# Copies the file $1 of the release into the working directory.
download() {
    case $from in
    *://*) curl --fail --silent --show-error --location --proto-redir '=https' --output "$work/$1" "$from/$1" ;;
    *) cp "$from/$1" "$work/$1" ;;
    esac || fail "cannot download $from/$1; nothing was installed"
}

# Sets `archive` and `expected` to the name and the checksum of this platform's archive.
find_archive() {
    entry=$(grep -E "^[0-9a-f]{64}  orlop-[0-9A-Za-z.+-]+-$platform\.tar\.gz\$" "$work/SHA256SUMS") ||
        fail "$from/SHA256SUMS lists no archive for $platform; nothing was installed"
    [ "$(echo "$entry" | wc -l)" -eq 1 ] ||
        fail "$from/SHA256SUMS lists several archives for $platform; nothing was installed"
    expected=${entry%% *} archive=${entry##* }
}

verify_archive() {
    if has sha256sum; then
        actual=$(sha256sum <"$work/$archive")
    elif has shasum; then
        actual=$(shasum -a 256 <"$work/$archive")
    else
        fail "cannot verify $archive: neither sha256sum nor shasum is installed"
    fi
    actual=${actual%% *}
    [ "$actual" = "$expected" ] || fail "$archive has the checksum $actual instead of $expected:" \
        "it is incomplete or was changed; nothing was installed"
}

# Creates a temporary directory in the directory $1, and prints its path. Files move from there to $1 atomically.
staging_directory() {
    { mkdir -p "$1" && mktemp -d "$1/.orlop-install.XXXXXX"; } ||
        fail "cannot write to $1; run the script with sudo, or choose another directory with $2"
}

# Copies all files next to their destination, and checks that the executable runs.
stage() {
    tar -xzf "$work/$archive" -C "$work" || fail "cannot unpack $archive; nothing was installed"
    unpacked=$work/${archive%.tar.gz}
    [ ! -d "$bin_dir/orlop" ] || fail "$bin_dir/orlop is a directory; nothing was installed"
    staged_bin=$(staging_directory "$bin_dir" --bin-dir)
    cp "$unpacked/orlop" "$staged_bin/" || fail "cannot copy orlop to $bin_dir; nothing was installed"
    version=$("$staged_bin/orlop" --version) ||
        fail "the executable of $archive does not run on this host; nothing was installed"
    if [ -n "$unit_dir" ]; then
        [ -d "$unpacked/systemd" ] || fail "$archive has no systemd units; omit --unit-dir"
        staged_units=$(staging_directory "$unit_dir" --unit-dir)
        cp "$unpacked"/systemd/* "$staged_units/" || fail "cannot copy the units to $unit_dir; nothing was installed"
    fi
    # Otherwise a power failure after the rename could leave an empty file.
    sync
}

install_staged() {
    mv -f "$staged_bin/orlop" "$bin_dir/orlop" || fail "cannot replace $bin_dir/orlop; nothing was installed"
    echo "installed $version as $bin_dir/orlop"
    if [ -n "$unit_dir" ]; then
        mv -f "$staged_units"/* "$unit_dir/" || fail "cannot replace the units in $unit_dir"
        echo "installed the units in $unit_dir; load them with: systemctl daemon-reload"
    fi
}

clean_up() {
    for directory in "$work" "$staged_bin" "$staged_units"; do
        [ -z "$directory" ] || rm -rf "$directory"
    done
}

main() {
    parse_arguments "$@"
    detect_platform
    umask 022
    work='' staged_bin='' staged_units=''
    trap clean_up EXIT
    trap 'exit 1' HUP INT TERM
    work=$(mktemp -d) || fail "cannot create a temporary directory"
    download SHA256SUMS
    find_archive
    download "$archive"
    verify_archive
    stage
    install_staged
}

# Because of the braces, a truncated copy of this script is a syntax error or does nothing.
{ main "$@"; }
