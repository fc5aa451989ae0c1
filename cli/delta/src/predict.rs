//! Encodes the original compressor's tokens (literals and LZ77 matches) compactly by predicting them. Where the data
//! matches the base layer, the prediction is the token that the base has there. Elsewhere, a hash chain ranks the
//! possible matches.
//!
//! Any change in behaviour here changes the patch format.

use crate::align::Span;
use crate::base::Window;
use crate::chain::Chain;
use crate::coder::{Coder, Magnitude, Odds};
use crate::error::{Result, require};
use crate::segment::{HISTORY, MATCH_MAX, common};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) length: usize,
    pub(crate) distance: usize,
}

pub(crate) const LITERAL: Token = Token {
    length: 1,
    distance: 0,
};

/// The way in which the prediction from the base layer failed. It is used as context for encoding the actual token.
#[derive(Clone, Copy)]
enum Hint {
    None,
    NoLiteral,
    OtherMatch,
    /// The base layer has a match for the same bytes, but the earlier data that the match refers to is no longer at the
    /// same distance.
    Moved,
}

/// The adaptive probability tables for encoding tokens. The vectors are indexed by the result of [`context`].
struct Model {
    is_guessed: Vec<Odds>,
    is_match: Vec<Odds>,
    is_candidate: Vec<Odds>,
    candidate: Vec<Magnitude>,
    is_chained: Odds,
    chained: [Magnitude; 12],
    distance: Magnitude,
    shortfall: [[Magnitude; 2]; 4],
}

/// Combines several features into one index for a probability table. Each feature is a pair of its value and the number
/// of values that it can take.
#[inline(always)]
fn context<const N: usize>(features: [(usize, usize); N]) -> usize {
    features
        .into_iter()
        .fold(0, |number, (value, values)| number * values + value)
}

fn flag(value: bool) -> (usize, usize) {
    (usize::from(value), 2)
}

fn class(length: usize) -> usize {
    match length {
        ..9 => length.saturating_sub(2),
        9..16 => 7,
        16..32 => 8,
        32..128 => 9,
        128..MATCH_MAX => 10,
        _ => 11,
    }
}

pub(crate) struct Predictor<'a> {
    plain: &'a [u8],
    window: &'a Window,
    /// The remaining ranges that match the base layer. A span is dropped once the current position has passed its end.
    spans: &'a [Span],
    /// The index in `window.matches` of the first match that ends after the current position in the base. Reset to
    /// `None` at each new span.
    cursor: Option<usize>,
    /// The next position at which the data differs from the base layer, or the end of the current span if that comes
    /// first.
    equal_until: usize,
    chain: Chain<'a>,
    model: Model,
    /// One bit for each of the last eight tokens, set if the token was predicted correctly. The lowest bit is the most
    /// recent.
    hits: u8,
    was_match: bool,
    /// True if the previous token was a literal, and the hash chain found a longer match one byte later. This suggests
    /// that the compressor used lazy matching.
    was_deferred: bool,
}

impl<'a> Predictor<'a> {
    pub(crate) fn new(
        plain: &'a [u8],
        window: &'a Window,
        spans: &'a [Span],
        shortest: usize,
    ) -> Predictor<'a> {
        let model = Model {
            is_guessed: vec![Odds::default(); 64 * 2 * 2 * 3],
            is_match: vec![Odds::default(); 12 * 3 * 4 * 2 * 2 * 2],
            is_candidate: vec![Odds::default(); 12 * 4 * 4],
            candidate: vec![Magnitude::default(); 12 * 4 * 4],
            is_chained: Odds::default(),
            chained: Default::default(),
            distance: Magnitude::default(),
            shortfall: Default::default(),
        };
        Predictor {
            plain,
            window,
            spans,
            cursor: None,
            equal_until: 0,
            chain: Chain::new(plain, shortest),
            model,
            hits: 0,
            was_match: false,
            was_deferred: false,
        }
    }

    /// Uses the base layer to predict the token at position `at`. Returns the corresponding token of the base and its
    /// position in the base. Returns `None` if `at` is outside all spans, or if no token of the base starts at the
    /// corresponding position.
    #[inline(always)]
    fn guess(&mut self, at: usize) -> Option<(Token, usize)> {
        while self.spans.first()?.end() <= at {
            (self.spans, self.cursor) = (&self.spans[1..], None);
        }
        let (span, matches) = (self.spans[0], &self.window.matches);
        let from = span.from + at.checked_sub(span.at)?;
        if self.equal_until <= at {
            self.equal_until = at
                + common(
                    &self.plain[at..],
                    &self.window.plain[from..],
                    span.end() - at,
                );
        }
        let cursor = self.cursor.get_or_insert_with(|| {
            matches
                .partition_point(|one| one.at as usize <= from)
                .saturating_sub(1)
        });
        while matches.get(*cursor).is_some_and(|one| one.end() <= from) {
            *cursor += 1;
        }
        match matches.get(*cursor).filter(|one| one.at as usize <= from) {
            None => Some((LITERAL, from)),
            Some(one) => (one.at as usize == from).then_some((
                Token {
                    length: one.length.into(),
                    distance: one.distance.into(),
                },
                from,
            )),
        }
    }

    /// Encodes or decodes the token at position `at`. Calls must be made in ascending order of `at`. A returned match
    /// is always valid for the uncompressed data.
    #[inline(always)]
    pub(crate) fn code<const E: bool>(
        &mut self,
        coder: &mut Coder<E>,
        at: usize,
        token: Token,
    ) -> Result<Token> {
        let (hits, mut hint) = (self.hits, Hint::None);
        self.hits <<= 1;
        if let Some((guess, from)) = self.guess(at) {
            let (equal, is_match) = (self.equal_until - at, guess != LITERAL);
            let reach = if is_match {
                reach(self.plain, at, guess.distance)
            } else {
                1
            };
            if reach >= guess.length {
                let (old, end) = (&self.window.plain, from + guess.length);
                let has_grown = reach > guess.length
                    && old.get(end) != old.get(end.wrapping_sub(guess.distance));
                let margin = usize::from(equal >= guess.length + 4)
                    + usize::from(equal >= guess.length + 32);
                let number = context([
                    (usize::from(hits % 64), 64),
                    flag(is_match),
                    flag(has_grown),
                    (margin, 3),
                ]);
                if coder.bit(&mut self.model.is_guessed[number], token == guess) {
                    (self.hits, self.was_match, self.was_deferred) =
                        (self.hits | 1, is_match, false);
                    return Ok(guess);
                }
                hint = if is_match {
                    Hint::OtherMatch
                } else {
                    Hint::NoLiteral
                };
            } else if equal >= guess.length {
                hint = Hint::Moved;
            }
        }
        self.code_by_chain(coder, at, token, hint as usize)
    }

    #[inline(never)]
    fn code_by_chain<const E: bool>(
        &mut self,
        coder: &mut Coder<E>,
        at: usize,
        token: Token,
        hint: usize,
    ) -> Result<Token> {
        let longest = self.chain.candidates(at).longest;
        let next = if (1..MATCH_MAX).contains(&longest) {
            self.chain.candidates(at + 1).longest
        } else {
            0
        };
        let gain = usize::from(next > longest) + usize::from(next > longest + 2);
        let (model, class, candidates) = (
            &mut self.model,
            class(longest),
            &self.chain.candidates(at).distances,
        );
        let is_far = candidates.last().is_some_and(|distance| *distance > 4096);
        let number = context([
            (class, 12),
            (gain, 3),
            (hint, 4),
            flag(self.was_match),
            flag(self.was_deferred),
            flag(is_far),
        ]);
        self.was_match = coder.bit(&mut model.is_match[number], token != LITERAL);
        self.was_deferred = !self.was_match && gain > 0;
        if self.was_match {
            self.code_match(coder, at, token, hint)
        } else {
            Ok(LITERAL)
        }
    }

    fn code_match<const E: bool>(
        &mut self,
        coder: &mut Coder<E>,
        at: usize,
        token: Token,
        hint: usize,
    ) -> Result<Token> {
        let (model, found) = (&mut self.model, self.chain.candidates(at));
        let (class, candidates) = (class(found.longest), &found.distances);
        let rank = candidates
            .iter()
            .rev()
            .position(|distance| *distance == token.distance);
        let number = context([
            (class, 12),
            (candidates.len().clamp(1, 4) - 1, 4),
            (hint, 4),
        ]);
        let is_candidate =
            !candidates.is_empty() && coder.bit(&mut model.is_candidate[number], rank.is_some());
        let distance = if is_candidate {
            let rank = if candidates.len() > 1 {
                coder.number(&mut model.candidate[number], rank.unwrap_or(0))
            } else {
                0
            };
            candidates.iter().nth_back(rank).copied()
        } else {
            let rank = self
                .chain
                .distances(at)
                .take_while(|distance| *distance <= token.distance)
                .position(|distance| distance == token.distance);
            if coder.bit(&mut model.is_chained, rank.is_some()) {
                self.chain
                    .distances(at)
                    .nth(coder.number(&mut model.chained[class], rank.unwrap_or(0)))
            } else {
                Some(coder.number(&mut model.distance, token.distance))
            }
        };
        let distance = distance.unwrap_or(0);
        let reach = reach(self.plain, at, distance);
        let shortfall = coder.number(
            &mut model.shortfall[hint][usize::from(is_candidate)],
            reach.saturating_sub(token.length),
        );
        require(
            reach >= shortfall + 3,
            "the patch describes a deflate back-reference that does not match the layer's data",
        )?;
        Ok(Token {
            length: reach - shortfall,
            distance,
        })
    }
}

/// Returns the length of the longest LZ77 match at position `at` with the given distance, or 0 if the distance is out
/// of range.
#[inline(always)]
fn reach(plain: &[u8], at: usize, distance: usize) -> usize {
    if (1..=at.min(HISTORY)).contains(&distance) {
        common(&plain[at..], &plain[at - distance..], MATCH_MAX)
    } else {
        0
    }
}
