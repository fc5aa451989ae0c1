//! Standard output. Whoever reads it may end first, as in `clusterctl status | head -3`: that is no error, but `println!` of the
//! standard library panics. These macros take its place in this program. They also escape control characters, since much of
//! what is printed is other people's text.

use std::fmt::Arguments;
use std::io::{ErrorKind, Write as _};

/// What shells report of a program that ended because nobody reads it: not 0, as the verdict of a check may be still to come.
const ENDED_BY_READER: i32 = 141;

/// Writes to standard output, or ends the program: there is nobody left to work for, or no room for what was asked.
pub(crate) fn write(text: Arguments<'_>) {
    match std::io::stdout().write_all(input::printable_lines(&text.to_string()).as_bytes()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(ENDED_BY_READER),
        Err(error) => {
            write_error(format_args!(
                "clusterctl: cannot write to standard output: {error}"
            ));
            std::process::exit(1);
        }
    }
}

/// Writes a line to standard error. If nobody reads it any more, the command continues, because its result may still be
/// wanted on standard output.
pub(crate) fn write_error(text: Arguments<'_>) {
    let line = input::printable_lines(&format!("{text}\n")).to_string();
    std::io::stderr().write_all(line.as_bytes()).ok();
}

macro_rules! print {
    ($($text:tt)*) => { $crate::print::write(format_args!($($text)*)) };
}

macro_rules! println {
    () => { $crate::print::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::print::write(format_args!("{}\n", format_args!($($text)*))) };
}

macro_rules! eprintln {
    ($($text:tt)*) => { $crate::print::write_error(format_args!($($text)*)) };
}
