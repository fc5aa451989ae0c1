//! Suggests the right command when the user types a plausible one that does not exist. Suggestions are never run.

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

/// Each entry has a parent command, the nonexistent subcommands that people try under it, and the advice to print. An
/// empty parent stands for `clusterctl` itself.
#[rustfmt::skip]
const GUESSES: &[(&str, &[&str], &str)] = &[
    ("", &["team", "teams", "project", "namespace"],
     "a team is a repository pattern with an owner: run `clusterctl grant add user:NAME owner 'TEAM/*'`"),
    ("", &["promote", "copy", "cp", "retag"], PROMOTE),
    ("", &["rename", "move", "mv"], RENAME),
    ("", &["search", "which"], SEARCH),
    ("", &["image", "images"], "`clusterctl find TEXT` searches for images, `clusterctl explain IMAGE` shows one's state, `clusterctl tag copy SOURCE TARGET` copies one, and `clusterctl tag diff FIRST SECOND` compares two; the web UI shows an image's layers"),
    ("", &["alert", "alerts", "doctor"], "`clusterctl health` lists every problem and warning"),
    ("", &["capacity", "forecast", "growth", "df", "du"], "`clusterctl usage` says when the disks will be full, and `clusterctl usage --by team` shows each team's growth"),
    ("", &["policy", "policies"], "each kind of rule has its own command: scan, signature, retention, immutable and quota"),
    ("", &["fsck"], "`clusterctl scrub start` checks every blob, and `clusterctl check` checks the metadata"),
    ("", &["node", "nodes"], "run `clusterctl status` or `clusterctl member list`"),
    ("", &["tags"], "to list tags, run `clusterctl tag list REPOSITORY`"),
    ("", &["repos", "repository", "repositories", "list", "ls"], "to list repositories, run `clusterctl repo list`"),
    ("", &["inspect", "show", "describe", "info"], INSPECT),
    ("", &["block", "unblock", "quarantine", "ban"], BLOCK),
    ("", &["lock", "protect", "hold"], LOCK),
    ("", &["history", "rollback", "undo"],
     "`clusterctl tag history REPOSITORY:TAG` lists a tag's changes, and `clusterctl tag restore` moves it back"),
    ("", &["delete", "remove", "rm"], "use `clusterctl tag delete`, `manifest delete` or `repo delete`"),
    ("", &["push", "pull", "build"], "clusterctl does not push, pull or build images; use a client such as docker, podman or oras"),
    ("", &["log", "logs"], "`clusterctl audit list` shows changes, and `clusterctl requests` shows refused and failed requests"),
    ("", &["passwd", "password"], "change your own password on the page /ui/account; to change another user's password, an operator can run `clusterctl user passwd NAME`"),
    ("", &["access", "permissions", "who"], ACCESS),
    ("", &["cve", "cves", "vuln", "vulns", "vulnerabilities", "findings"], "run `clusterctl scan summary`, `clusterctl scan show IMAGE` or `clusterctl scan find CVE-ID`"),
    ("", &["top", "busiest", "traffic"], "`clusterctl requests --by account` lists the busiest accounts of the last five minutes"),
    ("", &["ratelimit", "rate-limit", "throttle"],
     "`clusterctl requests --by account` lists the busiest accounts. `clusterctl config set auth.requests_per_second=N` limits each account to the same rate, and `clusterctl robot disable` stops one robot"),
    ("", &["stats", "statistics", "pulls"], PULLS),
    ("repo", &["stats", "statistics", "pulls", "pullers", "history"], PULLS),
    ("tag", &["pulls", "pullers"], PULLS),
    ("manifest", &["pulls", "pullers"], PULLS),
    ("", &["readme", "values", "chart", "helm"], "run `clusterctl repo readme REPOSITORY`, or `clusterctl repo readme CHART:VERSION --values`"),
    ("", &["compare"], COMPARE),
    ("tag", &["compare"], COMPARE),
    ("manifest", &["diff", "compare"], COMPARE),
    ("repo", &["restore", "undelete", "undo", "recover"],
     "to bring back a deleted repository, run `clusterctl release rewind REPOSITORY --to TIME`, with a time before it was deleted"),
    ("repo", &["rename", "move", "mv", "copy"], RENAME),
    ("repo", &["search", "find"], SEARCH),
    ("repo", &["add", "create"], "a repository is created by the first push to it"),
    ("repo", &["access", "members", "permissions"], ACCESS),
    ("repo", &["public", "publish", "private", "visibility"],
     "to let anybody pull from a repository, run `clusterctl grant add anonymous pull REPOSITORY`; `clusterctl grant remove` makes it private again"),
    ("repo", &["set", "update", "edit"], "run `clusterctl repo describe REPOSITORY TEXT`, or `clusterctl repo readme REPOSITORY --file FILE`"),
    ("repo", &["tags"], "to list tags, run `clusterctl tag list REPOSITORY`"),
    ("tag", &["promote", "add", "create", "set", "cp", "move"], PROMOTE),
    ("tag", &["rename", "mv"], "run `clusterctl tag copy REPOSITORY:OLD REPOSITORY:NEW`, and then `clusterctl tag delete REPOSITORY:OLD`"),
    ("tag", &["search", "find"], SEARCH),
    ("tag", &["show", "inspect"], INSPECT),
    ("tag", &["block", "unblock"], BLOCK),
    ("tag", &["lock", "protect"], LOCK),
    ("tag", &["rollback", "undo"], "run `clusterctl tag restore REPOSITORY:TAG --revision REVISION`, with a revision from `tag history`"),
    ("manifest", &["show", "inspect"], INSPECT),
    ("manifest", &["referrers", "attachments"], INSPECT),
    ("release", &["promote"], PROMOTE),
    ("audit", &["export", "download"], "run `clusterctl audit list --output json --since TIME --limit COUNT`, or export CSV on the page /ui/audit"),
    ("member", &["undrain", "uncordon", "resume"], "run `clusterctl member drain NODE --undo`"),
    ("member", &["cordon", "maintenance", "stop", "restart"], "a restart needs no drain: run `clusterctl health --wait 10m`, and then restart the node"),
    ("signature", &["require", "enforce"], "run `clusterctl signature set PATTERN --key FILE --require`"),
    ("robot", &["rotate", "token"], "run `clusterctl token create robot:NAME`, and then `clusterctl token revoke` for the old token"),
];

/// Each entry has a command, the nonexistent options that people try with it, and the advice to print. An empty option
/// stands for any unexpected positional argument.
#[rustfmt::skip]
const GUESSED_OPTIONS: &[(&str, &[&str], &str)] = &[
    ("audit list", &["--digest", "--image", "--repo", "--repos", "--repository", "--tag"], "use --target, which takes a repository, an image or a digest"),
    ("audit list", &["--user", "--by", "--actor", "--who"], "use --principal"),
    ("diff", &[""], "`diff` compares the files given with -f to the cluster's settings; to compare images, run `clusterctl tag diff FIRST SECOND`"),
    ("find", &["--label", "--annotation", "--commit", "--revision"], "`clusterctl find COMMIT` finds the images of a source commit; other labels cannot be searched"),
    ("repo describe", &["--readme", "--file", "-f"], "run `clusterctl repo readme REPOSITORY --file FILE`"),
    ("gc run", &["--dry-run"], "run `clusterctl gc dry-run`"),
    ("member list", &[""], "members are the cluster's nodes; to list a team's people, run `clusterctl grant list 'TEAM/*'`"),
    ("manifest list", &["--blocked"], "run `clusterctl manifest list-blocked`"),
    ("quota set", &["--warn", "--warn-at", "--threshold"], "a quota always warns at 90%; for another threshold, alert on the metric argosy_quota_used_bytes"),
    ("job list", &["--failed", "--failing"], "`clusterctl job list` shows failing jobs first"),
    ("repo list", &["--sort", "--size", "--top"], "`clusterctl usage` lists the largest repositories first, and `clusterctl repo activity REPOSITORY` shows one repository's pulls"),
    ("requests", &["--slow", "--failed", "--refused", "--denied"], "use --kind, such as --kind slow"),
    ("requests", &["--since", "--from"], "`requests` lists the newest requests first; use --limit to see more"),
    ("usage", &["--since", "--days", "--history", "--trend", "--growth"], "`clusterctl usage --by team` shows the growth of the last 7 and 30 days"),
    ("robot add", &["--repo", "--repos", "--repository", "--role"], "first add the robot, and then run `clusterctl grant add robot:NAME ROLE PATTERN`"),
    ("robot list", &["--expired", "--expires", "--expiring"], "a robot does not expire, but its tokens do; `clusterctl token list` shows when"),
    ("tag list", &["--not-pulled-for", "--unused", "--last-pulled"], "`clusterctl manifest list REPOSITORY` shows when each image was last pulled"),
    ("webhook add", &["--event", "--events", "--on"], "use --action, such as --action tag.update"),
    ("tag delete", &["--older-than", "--keep", "--keep-last", "--before"], "to delete tags by age or count, an owner of the repository can run `clusterctl retention add`"),
];

const ACCESS: &str = "to see who has access, run `clusterctl grant list REPOSITORY`";
const BLOCK: &str =
    "run `clusterctl manifest block IMAGE --reason TEXT`, or `clusterctl manifest unblock IMAGE`";
const COMPARE: &str = "to compare two images, run `clusterctl tag diff FIRST SECOND`";
const PULLS: &str = "`clusterctl repo activity REPOSITORY` shows the pulls of each day, and `clusterctl explain IMAGE` shows who last pulled an image";
const INSPECT: &str = "`clusterctl explain REPOSITORY:TAG` shows an image's state, and the image's page in the \
    web UI shows its labels, layers, signatures and other attachments";
const LOCK: &str =
    "to keep a tag from being moved or deleted, run `clusterctl immutable add REPOSITORY:TAG`";
const PROMOTE: &str = "to promote an image, run `clusterctl tag copy SOURCE TARGET`";
const RENAME: &str = "a repository cannot be renamed in place: copy its tags with `clusterctl tag copy` or \
    `clusterctl release apply`, and then run `clusterctl repo delete`";
const SEARCH: &str = "to search for images, run `clusterctl find TEXT`";

/// Sets of verbs that people use interchangeably. A command usually has only one verb of each set.
const SYNONYMS: [&[&str]; 3] = [
    &["add", "set", "create", "new", "apply"],
    &["remove", "delete", "revoke", "unset"],
    &["list", "show", "status", "get"],
];

/// Returns advice for the unknown subcommand `word` of `command`, if it is a common mistake. `path` is the name of
/// `command` without the program's name, and `rest` has the words that were typed after `word`.
pub(crate) fn advice(command: &Command, path: &str, word: &str, rest: &[String]) -> Option<String> {
    let word = word.to_lowercase();
    let is_guess =
        |(parent, words, _): &&(&str, &[&str], &str)| *parent == path && words.contains(&&*word);
    if let Some((.., advice)) = GUESSES.iter().find(is_guess) {
        return Some((*advice).to_owned());
    }
    let verbs = SYNONYMS
        .iter()
        .find(|verbs| !path.is_empty() && verbs.contains(&&*word))?;
    let verb = verbs
        .iter()
        .find(|verb| command.find_subcommand(verb).is_some())?;
    let meant = format!("{path} {verb}");
    if let Some(option) = unknown_option(&meant, rest) {
        let advice = for_argument(&meant, &option).unwrap_or("see its --help");
        let option = input::without_password(&option);
        return Some(format!(
            "you may mean `clusterctl {meant}`, but that command does not take {option}; {advice}"
        ));
    }
    let mut line = vec!["clusterctl".to_owned(), meant];
    line.extend(
        rest.iter()
            .map(|word| input::shell_word(&input::without_password(word))),
    );
    Some(format!("you may mean `{}`", line.join(" ")))
}

/// Returns the first of `arguments` that the command `path` does not take.
fn unknown_option(path: &str, arguments: &[String]) -> Option<String> {
    let words = ["clusterctl"].into_iter().chain(path.split(' '));
    let words = words.chain(arguments.iter().map(String::as_str));
    let error = crate::program().try_get_matches_from(words).err()?;
    let argument = error.get(ContextKind::InvalidArg)?;
    (error.kind() == ErrorKind::UnknownArgument).then(|| argument.to_string())
}

/// Returns advice for an unexpected `argument` of the command `path`, such as `audit list`, if it is a common mistake.
pub(crate) fn for_argument(path: &str, argument: &str) -> Option<&'static str> {
    let option = if argument.starts_with('-') {
        argument
    } else {
        ""
    };
    let mut guesses = GUESSED_OPTIONS.iter();
    let found = guesses.find(|(command, options, _)| *command == path && options.contains(&option));
    found.map(|(.., advice)| *advice)
}

/// Returns advice if the argument of `clusterctl import` looks like another registry instead of a file.
pub(crate) fn for_import(path: &str) -> Option<String> {
    let image = oci::TypedImage::parse(&format!("{}/", path.trim_end_matches('/')));
    let host = image.host.filter(|host| oci::is_host(host))?;
    let is_file = [".tar", ".gz", ".tgz", ".zst", ".xz", ".bz2"]
        .iter()
        .any(|end| host.ends_with(end));
    (!is_file).then(|| {
        format!(
            "`import` reads only files; to copy images from the registry {host}, run `clusterctl \
             sync add NAME --from {host} --repos PATTERN`"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guess_is_no_command_and_its_advice_names_only_commands() {
        let program = crate::program();
        for (path, words, advice) in GUESSES {
            let parent = program.find_subcommand(path).unwrap_or(&program);
            assert!(
                words
                    .iter()
                    .all(|word| parent.find_subcommand(word).is_none()),
                "{words:?}"
            );
            for line in advice.split("`clusterctl ").skip(1) {
                let mut command = &program;
                let mut words = line.split([' ', '`']);
                while command.has_subcommands() {
                    command = command
                        .find_subcommand(words.next().unwrap())
                        .expect(advice);
                }
            }
        }
    }

    #[test]
    fn a_guessed_option_is_no_option_of_its_command() {
        let program = crate::program();
        for (path, options, _) in GUESSED_OPTIONS {
            let words = path.split(' ');
            let command = words.fold(&program, |command, word| {
                command.find_subcommand(word).unwrap()
            });
            for long in command.get_arguments().filter_map(clap::Arg::get_long) {
                assert!(!options.contains(&&*format!("--{long}")), "{path} --{long}");
            }
        }
    }

    #[test]
    fn a_line_is_suggested_only_if_the_command_takes_its_options() {
        let program = crate::program();
        let robot = program.find_subcommand("robot").unwrap();
        let advice = |rest: &str| {
            let rest = Vec::from_iter(rest.split(' ').map(str::to_owned));
            advice(robot, "robot", "create", &rest).unwrap()
        };
        assert_eq!(
            advice("ci --expires 9d -o json"),
            "you may mean `clusterctl robot add ci --expires 9d -o json`"
        );
        assert!(advice("ci --role push").contains("does not take --role; first add the robot"));
        assert!(advice("ci --colour").ends_with("does not take --colour; see its --help"));
    }

    #[test]
    fn only_a_host_gets_advice_for_import() {
        for path in [
            "old.test",
            "old.test:5000",
            "https://old.test/v2/",
            "old.test/shop/api:v1",
        ] {
            assert!(
                for_import(path).unwrap().contains("--from old.test"),
                "{path}"
            );
        }
        for path in ["images.tar", "./layout", "/srv/a.b", "layout", "../a", "-"] {
            assert_eq!(for_import(path), None, "{path}");
        }
    }
}
