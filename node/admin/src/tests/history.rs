//! Daily figures and the records that name accounts, over days of simulated time.

use std::sync::atomic::{AtomicU64, Ordering};

use access::Credentials;
use metadata::figures::{self, DAY_MS, Series};
use metadata::policy::image_name;
use metadata::pullers::LastPullers;
use metadata::testing::images::Images;
use proto::admin::{Disk, GcRound, LocalUsage, Member, NodeUsage, StatusReply};
use proto::resource::{AccountTime, Pullers};

use super::*;
use crate::catalog::{Accuracy, Catalog};
use crate::history::accounts;

const DAY: Duration = Duration::from_millis(DAY_MS);

/// One node with a disk of 1000 bytes, of which this many are used.
#[derive(Default)]
struct OneDisk(AtomicU64);

impl OneDisk {
    fn free(&self) -> u64 {
        1000 - self.0.load(Ordering::Relaxed)
    }
}

#[async_trait]
impl cluster::Nodes for OneDisk {
    async fn statuses(&self) -> Result<(StatusReply, Vec<StatusReply>)> {
        let own = StatusReply {
            node_id: 1,
            members: vec![Member {
                id: 1,
                duty: "hold".to_owned(),
                ..Member::default()
            }],
            disk: Some(Disk {
                total_bytes: 1000,
                free_bytes: self.free(),
            }),
            ..StatusReply::default()
        };
        Ok((own, Vec::new()))
    }

    async fn collect_on_leader(&self) -> Result<GcRound> {
        Ok(GcRound::default())
    }

    async fn usages(&self) -> Vec<(NodeId, Option<LocalUsage>)> {
        let node = Some(NodeUsage {
            room_bytes: Some(self.free()),
            ..NodeUsage::default()
        });
        vec![(
            NodeId(1),
            Some(LocalUsage {
                node,
                ..LocalUsage::default()
            }),
        )]
    }
}

struct World {
    fixture: Fixture,
    admin: Admin,
    catalog: Catalog,
    shop: Images,
    disk: OneDisk,
}

impl World {
    fn new() -> World {
        let fixture = Fixture::default();
        let admin = start(&fixture);
        World {
            catalog: Catalog::new(admin.clone(), fixture.registry()),
            shop: Images {
                log: fixture.images.log.clone(),
                name: oci::RepositoryName::parse("shop/api").unwrap(),
            },
            disk: OneDisk::default(),
            fixture,
            admin,
        }
    }

    /// Runs the job as a new leader would, and returns the number of log entries that it wrote.
    async fn step(&self) -> u64 {
        let before = self.fixture.log().committed().unwrap().0;
        self.admin
            .history_step(&self.disk, &mut None)
            .await
            .unwrap();
        self.fixture.log().committed().unwrap().0 - before
    }

    fn push(&self, tag: &str) {
        self.shop.push(
            self.shop
                .image(tag, &["shared", &format!("{tag:>10}")], &[tag]),
        );
    }

    fn pullers(&self) -> Vec<String> {
        let view = self.shop.log.snapshot();
        let all = accounts::pullers(
            &view,
            &self.shop.name,
            Images::digest("v1"),
            self.fixture.now_ms(),
        );
        all.unwrap().into_iter().map(|one| one.account).collect()
    }

    fn record_pullers(&self, accounts: &[&str], unix_ms: u64) {
        let pull = |account: &&str| AccountTime {
            account: (*account).to_owned(),
            unix_ms,
            log_time_ms: 0,
        };
        let pullers = Pullers {
            accounts: accounts.iter().map(pull).collect(),
        };
        let name = image_name(&self.shop.name, &Images::digest("v1"));
        self.shop
            .apply(resource::put::<LastPullers>(&name, pullers, None).unwrap());
    }

    fn stored_pullers(&self) -> usize {
        let all = resource::list::<LastPullers>(&self.shop.log.snapshot(), "", None, 9).unwrap();
        all.iter().map(|one| one.body.accounts.len()).sum()
    }
}

#[tokio::test]
async fn a_week_of_figures_gives_growth_and_the_day_on_which_the_disk_is_full() {
    let world = World::new();
    let report = async || {
        world
            .catalog
            .usage_by_team(OPERATOR, "", (0, 0), Accuracy::Exact)
            .await
            .unwrap()
    };
    assert_eq!(world.step().await, 0, "an unused cluster has no figures");
    for day in 0..=7 {
        assert_eq!(report().await.forecast.unwrap().full_date, None, "{day}");
        world
            .fixture
            .jump(if day == 0 { Duration::ZERO } else { DAY });
        world.push(&format!("v{day}"));
        world.disk.0.store(230 + 10 * day, Ordering::Relaxed);
        world.step().await;
    }
    let report = report().await;
    let [team] = &report.teams[..] else {
        panic!("{report:?}")
    };
    assert_eq!(
        (&*team.team, team.bytes, team.history.len()),
        ("shop/*", 86, 8)
    );
    assert_eq!(
        (team.week_growth_bytes, team.month_growth_bytes),
        (Some(70), None)
    );
    let forecast = report.forecast.unwrap();
    assert!(
        forecast
            .summary
            .contains("node 1 will be full in about 70 days"),
        "{forecast:?}"
    );
    assert_eq!(forecast.free_bytes.last().unwrap().value, 700);
}

#[tokio::test]
async fn a_push_shows_at_once_and_counts_once_and_an_idle_day_costs_one_entry() {
    let world = World::new();
    let pushes = async || {
        let activity = world
            .catalog
            .activity(OPERATOR, "shop/api", 400)
            .await
            .unwrap();
        (
            activity.pushes.len(),
            activity.pushes.iter().map(|day| day.value).sum::<u64>(),
        )
    };
    world.push("v1");
    world.push("v2");
    world.shop.push(world.shop.image("a platform", &[], &[]));
    assert_eq!(pushes().await, (400, 2));
    assert_eq!([world.step().await, world.step().await], [2, 0]);
    assert_eq!(pushes().await, (400, 2));
    world.fixture.jump(DAY);
    assert_eq!([world.step().await, world.step().await], [1, 0]);
    assert!(
        world
            .catalog
            .activity(OPERATOR, "shop/api", 401)
            .await
            .is_err()
    );
}

#[tokio::test]
async fn records_go_after_400_days_but_not_because_a_clock_jumped() {
    let world = World::new();
    world.push("v1");
    world.record_pullers(&["user:ann"], world.fixture.now_ms());
    world.step().await;
    let today = figures::day_of(world.fixture.now_ms());
    let kept = || {
        let sizes = figures::read(
            &world.shop.log.snapshot(),
            Series::Stored("shop/*"),
            today..=today,
        );
        (sizes.unwrap().len(), world.stored_pullers())
    };
    world.fixture.jump(DAY * 1000);
    world.step().await;
    assert_eq!(kept(), (1, 1));
    world.fixture.age(DAY * 401);
    world.step().await;
    assert_eq!(kept(), (0, 0));
}

#[tokio::test]
async fn removing_a_user_hides_their_records_at_once_and_deletes_even_late_ones() {
    let world = World::new();
    let (admin, password) = (&world.admin, "a long enough password".to_owned());
    admin
        .add_user(OPERATOR, "ann", password.clone())
        .await
        .unwrap();
    let login = Credentials::Basic {
        user: "ann".to_owned(),
        password,
    };
    for _ in 0..2 {
        admin
            .access
            .authenticate(&login, [127, 0, 0, 1].into())
            .await
            .unwrap();
        admin.record_pending_logins().await.unwrap();
        world.fixture.jump(Duration::from_secs(60));
    }
    let first_ms = world.fixture.now_ms() - 120_000;
    assert_eq!(
        admin.users(OPERATOR, None).await.unwrap()[0].last_login_unix_ms,
        Some(first_ms)
    );
    world.push("v1");
    world.record_pullers(&["user:ann", "robot:ci"], first_ms);
    admin.remove_account(OPERATOR, "user:ann").await.unwrap();
    for _ in 0..2 {
        assert_eq!(
            (world.pullers(), world.stored_pullers()),
            (vec!["robot:ci".to_owned()], 2)
        );
        world.step().await;
        assert_eq!(world.stored_pullers(), 1);
        world.record_pullers(&["user:ann", "robot:ci"], first_ms);
    }
    let logins =
        resource::list::<access::kinds::LastLogins>(&world.shop.log.snapshot(), "", None, 1);
    assert_eq!(logins.unwrap(), []);
}
