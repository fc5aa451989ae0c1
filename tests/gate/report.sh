# shellcheck shell=bash
# Runs the sections of tests/run and sums up their output. The caller sets `logs` to an empty directory.

: "${logs:?}"
passed=0 failed=0
touch "$logs"/{failures,durations,left-out}

# Prints "PASSED FAILED" from the closing lines of nextest, cargo test, pytest and our own runners.
count() {
    awk '/^ +Summary \[/ || /^test result: / || /^[0-9]+ (passed|failed|error)/ {
            for (i = 1; i < NF; i++) {
                if ($(i + 1) ~ /^passed/) pass += $i
                if ($(i + 1) ~ /^(failed|timed|error)/) fail += $i } }
        END { print pass + 0, fail + 0 }' "$1"
}

# Prints "SECONDS NAME" for each test of nextest, pytest and our own runners.
durations() {
    sed -n -E \
        -e 's/^ +(PASS|LEAK|FAIL|TIMEOUT) \[ *([0-9.]+)s\] (\([^)]*\) )?(.*)/\2 \4/p' \
        -e 's/^([0-9.]+)s call +(.*)/\1 \2/p' \
        -e 's/^([0-9.]+)s setup +(.*)/\1 setup of \2/p' \
        -e 's/^(ok|FAIL|FAILED) +([^ ]+) .*\(([0-9.]+) s[,)].*/\3 \2/p' "$1" | sort -u
}

# Prints each failure with the lines that explain it, or else the end of the output.
failures() {
    awk '/^ *(FAIL|FAILED|FOUND|TIMEOUT|E|faults:) / || / panicked at / || /^error/ { lines = 12 }
        /^ *(ok |PASS |[0-9]+ passed, )/ { lines = 0 }
        lines-- > 0 && shown++ < 120 { print substr($0, 1, 400) }
        END { exit !shown }' "$1" || tail -n 20 "$1"
}

# section TITLE COMMAND...: a command that prints no count is one check.
section() {
    local title=$1 log=$logs/${1//[^[:alnum:]]/-}.log started=$SECONDS code=0 p f
    shift
    printf '\n=== %s\n' "$title"
    # Passing unit tests and behaviours are too many to read; the log keeps them.
    "$@" 2>&1 | tee "$log" | sed -u -E '/^ +PASS |^ok +[A-Z][0-9]|^[0-9.]+s [a-z]+ |slowest durations|^left out: /d' || code=$?
    read -r p f < <(count "$log")
    if ((code == 0 && p + f == 0)); then p=1; fi
    if ((code != 0 && f == 0)); then f=1; fi
    if ((f > 0)); then { printf '\n--- %s\n' "$title" && failures "$log"; } >>"$logs/failures"; fi
    durations "$log" | sed "s/\$/ ($title)/" >>"$logs/durations"
    sed -n "s/^left out: /$title: /p" "$log" >>"$logs/left-out"
    passed=$((passed + p)) failed=$((failed + f))
    printf -- '--- %s: %s passed, %s failed, %s s\n' "$title" "$p" "$f" $((SECONDS - started))
}

# long_test TITLE MINUTES COMMAND...: a section that is a single test, with its timeout.
long_test() {
    local started=$SECONDS
    section "$1" within "${@:2}"
    echo "$((SECONDS - started)) $1" >>"$logs/durations"
}

# in_parallel FUNCTION...: each function runs sections. Prints their output one function after the other.
in_parallel() {
    local lane p f
    local -A pids
    for lane; do
        run_lane "$lane" >"$logs/$lane.output" 2>&1 &
        pids[$lane]=$!
    done
    for lane; do
        if ! { wait "${pids[$lane]}" && read -r p f <"$logs/$lane.total"; }; then
            p=0 f=1
            printf '\n--- %s ended early\n' "$lane" >>"$logs/failures"
        fi
        cat "$logs/$lane.output"
        passed=$((passed + p)) failed=$((failed + f))
    done
}

run_lane() {
    # Background jobs ignore Ctrl-C otherwise.
    trap - INT
    passed=0 failed=0
    "$1"
    echo "$passed $failed" >"$logs/$1.total"
}

# within MINUTES COMMAND...
within() {
    timeout --foreground --verbose --kill-after 60 "$1m" "${@:2}"
}

left_out() {
    printf '%s\n' "$@" >>"$logs/left-out"
}

# Fails if any section did.
summary() {
    printf '\n=== left out\n'
    sed 's/^/- /' "$logs/left-out" | fold -s -w 120
    printf '\n=== ten slowest tests\n'
    LC_ALL=C sort -rn "$logs/durations" | awk 'NR <= 10 { seconds = $1; $1 = ""; printf "%7.1f s %s\n", seconds, $0 }'
    if ((failed > 0)); then printf '\n=== failures\n' && cat "$logs/failures"; fi
    printf '\n%s s in all; logs in %s\n%s passed, %s failed\n' "$SECONDS" "$logs" "$passed" "$failed"
    ((failed == 0))
}
