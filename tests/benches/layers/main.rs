//! Makes or applies one layer patch, so that the bench `layers` can measure each in a process of its own.

use std::error::Error;
use std::fs::File;

fn main() -> Result<(), Box<dyn Error>> {
    let words = Vec::from_iter(std::env::args().skip(1));
    let [threads, base, input, output, size @ ..] = &words[..] else {
        return Err("usage: layer-patch THREADS BASE (LAYER PATCH | PATCH LAYER SIZE)".into());
    };
    let base = delta::Base::unpack(File::open(base)?, tempfile::tempfile()?)?;
    let (input, output) = (File::open(input)?, File::create(output)?);
    match size.first() {
        None => delta::make(&base, input, output, threads.parse()?)?,
        Some(size) => delta::apply(&base, input, size.parse()?, output, threads.parse()?)?,
    }
    Ok(())
}
