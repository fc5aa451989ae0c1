//! Who deletes from a place.
//!
//! A backup that is being made relies on blobs that are at the place already. So whoever deletes says so first, and looks
//! then which backups there are, unfinished ones included; whoever makes a backup saves its list of blobs first, and
//! waits then until nobody deletes. Whichever came first, the other one knows of it.
//!
//! The lock is an object that its owner writes again and again. Left by a process that died, it stays as it is, and is
//! removed by whoever waits, or ignored if that one may not delete. No clock is compared with another one.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::place::Place;
use crate::client::CommandError;

/// Where the lock is.
const PATH: &str = "deleting";
const MAX_BYTES: u64 = 1000;
/// Between two writes of the owner.
const RENEWAL: Duration = Duration::from_secs(2);
/// An owner that did not write for so long is dead.
const PATIENCE: Duration = Duration::from_secs(15);
/// Between two looks of those who wait.
const PAUSE: Duration = Duration::from_millis(250);
/// So long after writing the lock it is read again: of two who wrote it at once the later one has it.
const SETTLING: Duration = Duration::from_secs(1);

/// A store may take a moment to notice the space that the reserve has freed.
const FULL_ATTEMPTS: u32 = 3;

/// The right to delete.
pub(super) struct Lock {
    place: Place,
    owner: String,
    /// When the last write began that was done in time. Whoever was stopped for longer may have lost the lock, and even have
    /// written it again after somebody went on.
    renewed: Mutex<Instant>,
}

impl Lock {
    /// Waits until nobody else deletes.
    pub(super) async fn take(place: &Place) -> Result<Lock, CommandError> {
        for _ in 0..FULL_ATTEMPTS {
            match Lock::take_if_room(place).await {
                Err(CommandError::Full(_)) => super::reserve::spend(place).await?,
                taken => return taken,
            }
            tokio::time::sleep(SETTLING).await;
        }
        Lock::take_if_room(place).await
    }

    /// Like [`Lock::take`], but fails with `Full` as soon as the store has no room for the lock.
    pub(super) async fn take_if_room(place: &Place) -> Result<Lock, CommandError> {
        let lock = Lock {
            place: place.clone(),
            owner: format!("{:032x}", rand::random::<u128>()),
            renewed: Mutex::new(Instant::now()),
        };
        loop {
            wait_until_free(place).await?;
            lock.note(Instant::now());
            lock.write(0).await?;
            tokio::time::sleep(SETTLING).await;
            if lock.check().await.is_ok() {
                return Ok(lock);
            }
        }
    }

    /// Runs `work` and renews the lock meanwhile.
    ///
    /// # Errors
    /// A renewal failed; `work` is cancelled then.
    pub(super) async fn hold<T>(&self, work: impl Future<Output = T>) -> Result<T, CommandError> {
        let (working, done) = oneshot::channel();
        let work = async {
            let output = work.await;
            drop(working);
            Ok(output)
        };
        // A write cannot be cancelled: one in flight would recreate the lock after its release.
        let (output, ()) = tokio::try_join!(work, self.renew_until(done))?;
        Ok(output)
    }

    async fn renew_until(&self, mut done: oneshot::Receiver<()>) -> Result<(), CommandError> {
        let mut renewals = 0;
        while timeout(RENEWAL, &mut done).await.is_err() {
            renewals += 1;
            let began = Instant::now();
            self.check().await?;
            self.write(renewals).await?;
            self.check_time()?;
            self.note(began);
        }
        Ok(())
    }

    /// To be asked before anything is deleted.
    ///
    /// # Errors
    /// Somebody took this process for dead.
    pub(super) async fn check(&self) -> Result<(), CommandError> {
        let found = self.place.read_small(PATH, MAX_BYTES).await?;
        match found.is_some_and(|found| found.starts_with(self.owner.as_bytes())) {
            true => self.check_time(),
            false => Err(lost()),
        }
    }

    fn check_time(&self) -> Result<(), CommandError> {
        let renewed = *self.renewed.lock();
        match renewed.elapsed() < PATIENCE / 2 {
            true => Ok(()),
            false => Err(lost()),
        }
    }

    fn note(&self, renewed: Instant) {
        *self.renewed.lock() = renewed;
    }

    /// Lets others go on.
    pub(super) async fn release(self) -> Result<(), CommandError> {
        self.check().await?;
        self.place.remove(&[PATH.to_owned()]).await
    }

    async fn write(&self, renewals: u64) -> Result<(), CommandError> {
        let mut writer = self.place.writer(PATH, 0);
        let text = format!("{} {renewals}\n", self.owner);
        writer.write(text.as_bytes()).await?;
        writer.finish().await
    }
}

fn lost() -> CommandError {
    let why = "another process took the lock on the backup store; retry the command";
    CommandError::Refused(why.to_owned())
}

/// Waits until nobody deletes from the place.
pub(super) async fn wait_until_free(place: &Place) -> Result<(), CommandError> {
    wait(place, PATIENCE).await
}

async fn wait(place: &Place, patience: Duration) -> Result<(), CommandError> {
    let (mut last, mut since) = (None, Instant::now());
    while let Some(found) = place.read_small(PATH, MAX_BYTES).await? {
        let found = Some(found);
        if found != last {
            (last, since) = (found, Instant::now());
        } else if since.elapsed() > patience {
            // Its owner knows by its own clock that it has lost the lock.
            return match place.remove(&[PATH.to_owned()]).await {
                Err(CommandError::Denied(_)) => Ok(()),
                removed => removed,
            };
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lock_is_waited_for_and_outlives_its_owner_only_for_a_while() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::create(directory.path().to_str().unwrap())
            .await
            .unwrap();
        wait_until_free(&place).await.unwrap();
        let lock = Lock::take(&place).await.unwrap();
        tokio::select! {
            _ = wait(&place, 2 * RENEWAL) => panic!("its owner lives"),
            held = lock.hold(tokio::time::sleep(3 * RENEWAL)) => held.unwrap(),
        }
        // Now nobody writes it any more.
        wait(&place, RENEWAL).await.unwrap();
        assert!(lock.check().await.is_err(), "somebody went on");
        let next = Lock::take(&place).await.unwrap();
        assert!(lock.release().await.is_err(), "it is that of the next one");
        next.release().await.unwrap();
        assert!(place.read("deleting").await.unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_released_during_a_renewal_stays_free() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::open(directory.path().to_str().unwrap()).unwrap();
        for _ in 0..20 {
            let lock = Lock::take(&place).await.unwrap();
            let work = async {
                tokio::time::sleep(RENEWAL).await;
                // A renewal starts with this read too, so the work ends near its write.
                lock.check().await.unwrap();
                lock.check().await.unwrap();
            };
            lock.hold(work).await.unwrap();
            lock.release().await.unwrap();
            // Paused time advances only after every file operation has ended.
            tokio::time::sleep(PAUSE).await;
            assert!(place.read(PATH).await.unwrap().is_none());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn losing_the_lock_cancels_the_work() {
        let directory = tempfile::tempdir().unwrap();
        let place = Place::open(directory.path().to_str().unwrap()).unwrap();
        let lock = Lock::take(&place).await.unwrap();
        place.remove(&[PATH.to_owned()]).await.unwrap();
        let held = lock.hold(tokio::time::sleep(2 * RENEWAL)).await;
        assert_matches!(held, Err(CommandError::Refused(_)));
    }
}
