//! Remembers that another service has refused this node's login, so that retries do not lock the account.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Backoff;

const FIRST: Duration = Duration::from_secs(10);

struct Refusal {
    cause: String,
    retries: u32,
    until: Instant,
}

/// A back-off that all users of one login share. Create a new one when the password changes.
#[derive(Default)]
pub struct Holdoff(Mutex<Option<Refusal>>);

impl Holdoff {
    /// The longest time between two attempts.
    pub const LONGEST: Duration = Duration::from_mins(15);

    /// Returns the cause of the refusal while the login must not be tried. Once a retry is due, one caller passes.
    pub fn admit(&self) -> Result<(), String> {
        match &mut *self.0.lock() {
            Some(refusal) if Instant::now() < refusal.until => Err(refusal.cause.clone()),
            Some(refusal) => {
                refusal.retries += 1;
                refusal.until =
                    Instant::now() + Backoff::doubled(FIRST, refusal.retries, Holdoff::LONGEST);
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Records that the login was refused.
    pub fn refused(&self, cause: &str) {
        self.0.lock().get_or_insert_with(|| Refusal {
            cause: cause.to_owned(),
            retries: 0,
            until: Instant::now() + FIRST,
        });
    }

    /// Records that the login was accepted.
    pub fn accepted(&self) {
        *self.0.lock() = None;
    }

    /// Returns the cause of the first refusal since the login last worked.
    pub fn cause(&self) -> Option<String> {
        self.0.lock().as_ref().map(|refusal| refusal.cause.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_caller_retries_at_growing_intervals_until_the_login_works() {
        let (holdoff, mut tries) = (Holdoff::default(), Vec::new());
        for second in 0..3100 {
            for _ in 0..3 {
                if holdoff.admit().is_ok() {
                    tries.push(second);
                    holdoff.refused("no");
                }
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(tries, [0, 10, 30, 70, 150, 310, 630, 1270, 2170, 3070]);
        holdoff.accepted();
        assert_eq!((holdoff.admit(), holdoff.cause()), (Ok(()), None));
    }
}
