# Sourced by the programs beside this file. Each prints the path of a program that tests need, and gets it if there is none.
# All that they get goes into the cache. They install nothing into the system, and need no root.
# With ONLY_LOOK=1 they get nothing, and fail only if they could not get it (tools/check-machine).
set -eu
cache="${XDG_CACHE_HOME:-$HOME/.cache}/oncekeeper"

fail() { # LINE...
    printf '%s\n' "$@" >&2
    exit 2
}

has() { # PROGRAM
    command -v "$1" >/dev/null
}

# If this environment variable is set, ends with the path in it. Its file (or FILE in that directory) must pass the test -x or -f.
named() { # VARIABLE TEST WHAT [FILE]
    eval "path=\${$1:-}"
    [ -n "$path" ] || return 0
    [ "$2" "$path${4:+/$4}" ] || fail "$1=$path must be $3"
    echo "$path"
    exit 0
}

# Stands before each download.
fetching() { # WHAT FOLDER
    [ -z "${ONLY_LOOK:-}" ] || exit 0
    echo "fetching $1 into $2 (once) ..." >&2
}

# Some servers refuse to run as root, so root's tests start them as another user. If that user cannot enter the cache,
# as in /root, the system's folder for caches is used.
use_cache_that_others_can_read() {
    [ "$(id -u)" = 0 ] || return 0
    mkdir -p "$cache"
    setpriv --reuid=65534 --regid=65534 --clear-groups test -x "$cache" 2>/dev/null || cache=/var/cache/oncekeeper
}

# Prints the path of a Go program, and builds it into the cache if it is not there yet.
# Building takes longer than all that tests ask of the program, so it gets no optimization and no debug information.
go_program() { # NAME PACKAGE VERSION [WHAT ELSE TO DO WITHOUT GO]
    folder="$cache/$1-$3"
    program="$folder/${2##*/}"
    if [ ! -x "$program" ]; then
        has go || fail "there is no Go to build $1 with: install Go 1.27 or newer${4:+, or $4}"
        fetching "$1 $3" "$folder"
        said=$(GOBIN="$folder" GOPATH="$cache/go" GOCACHE="$cache/go/built" CGO_ENABLED=0 GOGC=400 \
            go install -modcacherw -gcflags='all=-N -l -dwarf=false' -ldflags='-s -w' "$2@$3" 2>&1) ||
            fail "$said" "go could not build $2@$3; see above"
    fi
    echo "$program"
}

# Runs apt-get or apt-cache with lists of packages of its own, so that it needs no root and changes nothing in the system.
# Container images switch apt's index of these lists off, and each call would then spend seconds on reading them.
own_apt() { # PROGRAM ARGUMENT...
    program=$1
    shift
    "$program" -qq -o Dir::State::Lists="$cache/apt/lists" -o Dir::Cache="$cache/apt" -o Debug::NoLocking=1 \
        -o Dir::Cache::pkgcache=pkgcache.bin -o Dir::Cache::srcpkgcache=srcpkgcache.bin \
        -o Acquire::Languages=none -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false \
        -o APT::Sandbox::User="$(id -un)" "$@"
}

# Fetches the lists of packages, unless they are less than an hour old. Older lists may name versions that are gone.
update_own_apt() {
    mkdir -p "$cache/apt/lists/partial" "$cache/apt/archives/partial"
    (
        flock 9
        [ -z "$(find "$cache/apt/updated" -mmin -60 2>/dev/null)" ] || exit 0
        # The system's hooks would clean or update the system's own folders.
        printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success >"$cache/apt/no-hooks.conf"
        own_apt apt-get -c "$cache/apt/no-hooks.conf" update >&2 && touch "$cache/apt/updated"
    ) 9>"$cache/apt/lock" || fail "apt-get could not fetch the lists of packages; see above"
}

# Unpacks a package of Debian or Ubuntu into $cache/PACKAGE, with the libraries that this machine lacks. Sets $folder.
# $folder/run/ then has a script for each file that PATTERN matches, which runs it with the unpacked libraries.
debian_programs() { # PACKAGE PATTERN WHAT_ELSE_TO_DO
    folder="$cache/$1"
    [ ! -d "$folder/run" ] || return 0
    has apt-get || fail "there is no $1, and no apt-get to fetch it with: $3"
    fetching "$1" "$folder"
    update_own_apt
    work=$(mktemp -d "$cache/fetching.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    # Only libraries, and the other packages of the same program (redis-tools for redis-server, promtool for prometheus).
    # The machine's C library stays: another one would not fit the machine's loader.
    lacking=$(own_apt apt-get --simulate --no-install-recommends install "$1" |
        awk -v own="$1" '$1 == "Inst" && $2 !~ /^lib(c6|js-)/ && ($2 ~ /^lib/ || index($2, substr(own, 1, 4)) == 1) {print $2}')
    (cd "$work" && own_apt apt-get download "$1" $lacking >&2) || fail "apt-get could not fetch $1 (see above): $3"
    mkdir -p "$work/root/run"
    for package in "$work"/*.deb; do dpkg-deb --extract "$package" "$work/root"; done
    libraries=$(cd "$work/root" && for each in lib/*-linux-* usr/lib/*-linux-* usr/lib/*-linux-*/pulseaudio; do
        [ ! -d "$each" ] || printf '%s:' "$folder/$each"
    done)
    for each in $(cd "$work/root" && echo $2); do
        [ -x "$work/root/$each" ] || fail "the package $1 of this system has no $2: $3"
        printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "${libraries%:}" "$folder/$each" >"$work/root/run/${each##*/}"
    done
    chmod 755 "$work/root/run"/*
    chmod -R a+rX "$work/root"
    # A folder appears whole or not at all. If another run was quicker, its folder stays.
    [ -d "$folder/run" ] || { rm -rf "$folder"; mv -T "$work/root" "$folder"; }
}

# Installs conda-forge's Python into FOLDER, with the locked versions of Oncekeeper's dependencies. Sets $python.
conda_python() { # VERSION FOLDER WHAT_ELSE_TO_DO
    version=$1
    folder=$2
    python="$folder/bin/python"
    root="$(dirname "$0")/.."
    if [ ! -f "$folder/complete" ]; then
        conda=$(command -v micromamba || command -v mamba || command -v conda) || fail \
            "there is no micromamba, mamba or conda to get Python $version from conda-forge. Install one of them, or" \
            "$3"
        fetching "Python $version" "$folder"
        rm -rf "$folder"
        "$conda" create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "python=$version" pip >&2 ||
            fail "$conda could not install python=$version; see above"
        touch "$folder/complete"
    fi
    if ! cmp -s "$root/requirements.lock" "$folder/installed.lock"; then
        sed -n 's/ *\\$//; /^[a-z0-9].*==/p' "$root/requirements.lock" >"$folder/versions.txt"
        "$python" -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' \
            <"$root/pyproject.toml" >"$folder/wanted.txt"
        "$python" -m pip install --quiet --root-user-action ignore -r "$folder/wanted.txt" -c "$folder/versions.txt" >&2 ||
            fail "pip could not install Oncekeeper's dependencies for Python $version; see above"
        cp "$root/requirements.lock" "$folder/installed.lock"
    fi
}
