use std::io::{Cursor, Read as _, Write as _};

use proptest::collection::vec;
use proptest::prelude::*;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::bits::BitWriter;
use crate::huffman::{Code, Codes, END_OF_BLOCK};
use crate::segment::SEGMENT_BYTES;
use crate::{Base, DeltaError, Sketch, apply, make};

fn unpack(layer: &[u8]) -> Base {
    Base::unpack(layer, Cursor::new(Vec::new())).unwrap()
}

fn rebuilt(base: &Base, patch: &[u8], size: usize) -> Result<Vec<u8>, DeltaError> {
    let mut layer = Vec::new();
    let outcome = apply(base, patch, size as u64, &mut layer, 2);
    assert!(layer.len() <= size);
    outcome.map(|()| layer)
}

fn round_trip(old: &[u8], new: &[u8]) -> Vec<u8> {
    let (base, mut patch) = (unpack(old), Vec::new());
    make(&base, new, &mut patch, 2).unwrap();
    assert!(rebuilt(&base, &patch, new.len()).unwrap() == new);
    patch
}

fn text(seed: u64, size: usize) -> Vec<u8> {
    let (mut random, mut text) = (StdRng::seed_from_u64(seed), Vec::new());
    while text.len() < size {
        write!(text, "{:x} ", random.random_range(0..3000_u64).pow(3)).unwrap();
    }
    text
}

fn gzip(plain: &[u8], level: u32) -> Vec<u8> {
    let header = flate2::GzBuilder::new()
        .filename("layer")
        .comment("text")
        .extra([0; 5]);
    let mut encoder = header.write(Vec::new(), flate2::Compression::new(level));
    encoder.write_all(plain).unwrap();
    encoder.finish().unwrap()
}

/// The lengths of a random complete code.
fn code_lengths(random: &mut StdRng, symbols: usize) -> Vec<u8> {
    let mut lengths = vec![1; symbols.min(2)];
    while lengths.len() < symbols {
        let at = random.random_range(0..lengths.len());
        if lengths[at] < 15 {
            lengths[at] += 1;
            lengths.push(lengths[at]);
        }
    }
    lengths
}

/// A Huffman block with choices that no compressor makes. Its kind is 1 if fixed, and 2 to 4 with 0, 1 or 30 distance codes.
fn huffman_block(
    random: &mut StdRng,
    (kind, tokens): (usize, usize),
    plain: &mut Vec<u8>,
    out: &mut BitWriter,
) {
    let (mut header, distances) = (BitWriter::default(), [30, 0, 1, 30][kind - 1]);
    header.put(kind.min(2) << 1, 3);
    if kind > 1 {
        header.put(29 | 29 << 5 | 15 << 10, 14);
        (0..19).for_each(|at| header.put(if at < 3 { 0 } else { 4 }, 3));
        let (outer, mut lengths) = (Code::new(&[4; 16]).unwrap(), code_lengths(random, 286));
        lengths.extend(code_lengths(random, distances));
        lengths.resize(316, 0);
        lengths
            .into_iter()
            .for_each(|length| outer.write(length.into(), &mut header).unwrap());
    }
    let header = header.finish();
    header.reader().copy(header.length, out);
    let codes = Codes::read(&mut header.reader()).unwrap();
    for _ in 0..tokens {
        let farthest = plain
            .len()
            .min(if distances == 30 { 32_768 } else { distances });
        if farthest == 0 || random.random() {
            plain.push(random.random());
            codes
                .literals
                .write(plain[plain.len() - 1].into(), out)
                .unwrap();
        } else {
            let (length, distance) = (
                random.random_range(0..280).clamp(3, 258),
                random.random_range(1..=farthest * 9 / 8).min(farthest),
            );
            (0..length).for_each(|_| plain.push(plain[plain.len() - distance]));
            codes.write_match(length, distance, out).unwrap();
        }
    }
    codes.literals.write(END_OF_BLOCK, out).unwrap();
}

/// A gzip member that another inflater accepts.
fn member(seed: u64, blocks: &[(usize, usize)]) -> Vec<u8> {
    let (mut random, mut out, mut plain) = (
        StdRng::seed_from_u64(seed),
        BitWriter::default(),
        Vec::new(),
    );
    out.put_bytes(&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3]);
    for &(kind, size) in blocks {
        if kind == 0 {
            let stored = &text(random.random(), size)[..size];
            out.put(0, 3);
            out.put_bytes(
                [size as u16, !size as u16]
                    .map(u16::to_le_bytes)
                    .as_flattened(),
            );
            out.put_bytes(stored);
            plain.extend(stored);
        } else {
            huffman_block(&mut random, (kind, size), &mut plain, &mut out);
        }
    }
    out.put(3, 10);
    let (mut bits, mut crc, mut inflated) = (out.finish(), flate2::Crc::new(), Vec::new());
    // Padding need not be zero.
    if let Some(last) = bits.bytes.get_mut(bits.length / 8) {
        *last |= 0x80;
    }
    crc.update(&plain);
    bits.bytes.extend(
        [crc.sum(), crc.amount()]
            .map(u32::to_le_bytes)
            .as_flattened(),
    );
    flate2::read::GzDecoder::new(&bits.bytes[..])
        .read_to_end(&mut inflated)
        .unwrap();
    assert!(inflated == plain);
    bits.bytes
}

fn blocks() -> impl Strategy<Value = Vec<(usize, usize)>> {
    vec((0..5_usize, prop_oneof![0..3_usize, 0..600_usize]), 0..6)
}

proptest! {
    #[test]
    fn every_legal_stream_is_rebuilt(seed: u64, shared in blocks(), members in vec(blocks(), 1..3)) {
        let new = members.iter().flat_map(|own| member(seed, &[&shared[..], own].concat()));
        round_trip(&member(seed, &shared), &Vec::from_iter(new));
    }

    #[test]
    fn a_damaged_layer_is_refused_or_rebuilt(seed: u64, blocks in blocks(), at: prop::sample::Index, bit in 0..8) {
        let old = member(seed, &blocks);
        prop_assert!(Sketch::of(&old[..at.index(old.len())]).is_err());
        let mut new = old.clone();
        *at.get_mut(&mut new) ^= 1_u8 << bit;
        if Sketch::of(&new[..]).is_ok() {
            round_trip(&old, &new);
        }
    }

    #[test]
    fn a_damaged_patch_stays_within_its_size(seed: u64, blocks in blocks(), damage in vec(any::<(prop::sample::Index, u8)>(), 8)) {
        let (old, new) = (member(seed, &blocks[..blocks.len() / 2]), member(seed, &blocks));
        let (base, patch) = (unpack(&old), round_trip(&old, &new));
        for (at, byte) in damage {
            prop_assert!(rebuilt(&base, &patch[..at.index(patch.len())], new.len()).is_err());
            let mut damaged = patch.clone();
            *at.get_mut(&mut damaged) = byte;
            prop_assert!(rebuilt(&base, &damaged, new.len()).ok().is_none_or(|layer| layer.len() == new.len()));
        }
    }
}

#[test]
fn content_is_found_after_it_has_moved_beyond_a_window() {
    let mut parts = [1, 2, 3].map(|seed| text(seed, SEGMENT_BYTES));
    parts
        .iter_mut()
        .for_each(|part| part[257..262].copy_from_slice(b"ustar"));
    let old = parts.concat();
    parts.reverse();
    let new = parts.concat();
    assert!(round_trip(&old, &new).len() < 2000);
    let (old, new) = (gzip(&old, 3), gzip(&new, 3));
    assert!(round_trip(&old, &new).len() < new.len() / 30);
}

#[test]
fn segments_end_within_any_kind_of_block() {
    let (old, zeros) = (gzip(b"", 6), vec![0; 2 * SEGMENT_BYTES]);
    for new in [
        gzip(&zeros, 0),
        gzip(&zeros, 9),
        member(1, &[(4, 140_000)]),
        member(1, &vec![(1, 0); 20_000]),
        member(1, &vec![(4, 1); 4000]),
    ] {
        round_trip(&old, &new);
    }
}

#[test]
fn a_sketch_estimates_the_shared_content_of_gzip_and_tar_only() {
    let sketch = |seeds: [u64; 2]| {
        Sketch::of(&gzip(&seeds.map(|seed| text(seed, 3 << 20)).concat(), 1)[..]).unwrap()
    };
    let layer = sketch([1, 2]);
    assert!((45..55).contains(&layer.percent_in(&sketch([3, 1]))));
    assert_eq!(layer.percent_in(&sketch([3, 4])), 0);
    let zstd = zstd::encode_all(&text(1, 9000)[..], 1).unwrap();
    assert!(matches!(
        Sketch::of(&zstd[..]),
        Err(DeltaError::Malformed(_))
    ));
}

/// Never write these again: if one fails, the format has changed.
#[test]
fn frozen_patches_apply() {
    let read = |name: &str| {
        std::fs::read(format!("{}/fixtures/{name}", env!("CARGO_MANIFEST_DIR"))).unwrap()
    };
    let base = unpack(&read("base.gz"));
    for compressor in ["go", "gnu", "pgzip"] {
        let layer = read(&format!("{compressor}.gz"));
        assert!(
            rebuilt(&base, &read(&format!("{compressor}.patch")), layer.len()).unwrap() == layer,
            "{compressor}"
        );
        assert!(round_trip(&read("base.gz"), &layer).len() < layer.len() / 2);
    }
}
