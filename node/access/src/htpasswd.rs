//! Parses htpasswd files that contain bcrypt password hashes.

use std::collections::BTreeMap;

use metadata::resource::Invalid;

use crate::password;
use crate::subject::Name;

/// The maximum size of an htpasswd file, which is enough for about 30,000 users.
pub const MAX_BYTES: usize = 3 << 20;

/// A parsed htpasswd file.
#[derive(Default)]
pub struct Htpasswd {
    /// The password hash of each user. If a user is listed twice, the later line wins.
    pub users: BTreeMap<Name, String>,
    /// A warning for each invalid or duplicate line.
    pub warnings: Vec<String>,
    /// The hash with the highest bcrypt cost. Passwords of unknown users are checked against it, so that timing does
    /// not reveal which users exist.
    pub(crate) slowest: Option<String>,
}

impl Htpasswd {
    /// Parses an htpasswd file. Accepts a BOM, CRLF, blank lines and comments. Errors and warnings never contain a
    /// password hash.
    pub fn parse(bytes: &[u8]) -> Result<Htpasswd, Invalid> {
        if bytes.len() > MAX_BYTES {
            return Err(Invalid(format!(
                "the file is larger than {MAX_BYTES} bytes"
            )));
        }
        let text = input::lossy_text(bytes);
        let mut file = Htpasswd::default();
        for (line, number) in text.lines().zip(1..) {
            let line = line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            // Apache allows a comment as a third field.
            let mut fields = line.split(':').map(str::trim);
            let (Some(name), Some(hash)) = (fields.next(), fields.next()) else {
                return Err(Invalid(format!(
                    "line {number}: expected USER:HASH, as `htpasswd -B` writes it"
                )));
            };
            if let Err(Invalid(problem)) = file.add(name, hash) {
                file.warnings.push(format!("line {number}: {problem}"));
            }
        }
        if let (true, Some(first)) = (file.users.is_empty(), file.warnings.first()) {
            return Err(Invalid(first.clone()));
        }
        let hashes = file.users.values();
        file.slowest = hashes
            .max_by_key(|hash| password::bcrypt_cost(hash))
            .cloned();
        Ok(file)
    }

    fn add(&mut self, name: &str, hash: &str) -> Result<(), Invalid> {
        let name = Name::account(name)?;
        // Drop the user's earlier password even if this line is invalid, because the line was meant to replace that
        // password.
        let was_known = self.users.remove(&name).is_some();
        if password::bcrypt_cost(hash).is_none() {
            return Err(Invalid(format!(
                "user {name} has no bcrypt hash and cannot log in; set the password again with `htpasswd -B`"
            )));
        }
        self.users.insert(name.clone(), hash.to_owned());
        if was_known {
            return Err(Invalid(format!(
                "user {name} is listed again (names ignore case); only this line counts"
            )));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn line(name: &str, version: &str) -> String {
        let hash = bcrypt::hash("secret", 4).unwrap();
        format!("{name}:{}", hash.replace("$2b$", version))
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let (a, b, c) = (line("Ann", "$2a$"), line("bob", "$2b$"), line("cy", "$2y$"));
        let text = format!("\u{feff}{a}\r\n\r\n# staff\r\n {b}:Bob \r\n{c}");
        let wide = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [text.into_bytes(), wide] {
            let file = Htpasswd::parse(&saved).unwrap();
            assert_eq!(
                Vec::from_iter(file.users.keys().map(Name::as_str)),
                ["ann", "bob", "cy"]
            );
            assert!(
                file.users
                    .values()
                    .all(|hash| password::verify("secret", Some(hash)))
            );
            assert_eq!(file.warnings, [""; 0]);
        }
    }

    #[test]
    fn problems_name_the_line_and_show_no_hash() {
        let text = format!(
            "{}\n{}\nbob:$apr1$salt$hash\n",
            line("ann", "$2y$"),
            line("bob", "$2y$")
        );
        let file = Htpasswd::parse(text.as_bytes()).unwrap();
        assert_eq!(file.users.len(), 1);
        assert!(file.warnings[0].starts_with("line 3: user bob has no bcrypt hash"));
        assert!(!file.warnings[0].contains("salt"));
        let error = Htpasswd::parse(b"\n/auth/htpasswd\n").err().unwrap();
        assert!(error.0.starts_with("line 2: expected USER:HASH"));
    }

    proptest! {
        #[test]
        fn only_usable_hashes_are_kept(text in r"([a-cé]{0,3}:\$2[abxy]\$[0-9]{2}\$[./A-Zé]{50,54}\r?\n){0,3}") {
            for hash in Htpasswd::parse(text.as_bytes()).iter().flat_map(|file| file.users.values()) {
                prop_assert!(hash.is_ascii() && hash.len() == 60);
            }
        }
    }
}
