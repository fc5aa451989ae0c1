//! Summarizes the scan results of many images: by image, by vulnerability and by team.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use metadata::pattern::RepositoryPattern;
use metadata::policy::ScanResults;
use metadata::query::{self, browse};
use metadata::resource;
use metadata::view::{MetadataView, ViewError};
use oci::{Digest, RepositoryName, Tag};
use proto::admin::{ScanOverview, ScannedImage, SeverityCounts, TeamFindings, VulnerabilityGroup};
use proto::resource::{Finding, ScanResult};

use super::results::{result, scanned_digests};
use super::severity_name;

const PAGE: usize = 50;
const RANKED_MAX: usize = 10_000;
const TEAMS_MAX: usize = 1000;
/// The number of packages and of teams that are named for one vulnerability.
const NAMED_MAX: usize = 5;
/// For this many repositories, one pass over all results costs less than a failed lookup for each unscanned image.
const MANY_REPOSITORIES: usize = 1000;

/// Converts a list of counts, indexed by severity, to [`SeverityCounts`].
pub fn severity_counts(counts: &[u64]) -> SeverityCounts {
    let [unknown, low, medium, high, critical] =
        std::array::from_fn(|at| counts.get(at).copied().unwrap_or(0));
    SeverityCounts {
        critical,
        high,
        medium,
        low,
        unknown,
    }
}

/// Returns the first few tags that point to an image or to the indexes that list it.
pub(super) fn tags_above(
    view: &dyn MetadataView,
    name: &RepositoryName,
    digest: Digest,
) -> Result<Vec<String>, ViewError> {
    let mut tags = Vec::new();
    for tagged in query::referencing(view, name, &digest, 8)?
        .into_iter()
        .chain([digest])
    {
        tags.extend(
            browse::tags_of(view, name, &tagged, 8)?
                .iter()
                .map(Tag::to_string),
        );
    }
    Ok(tags)
}

/// The images that have one vulnerability.
#[derive(Default)]
struct Group {
    severity: i32,
    packages: BTreeSet<String>,
    has_fix: bool,
    images: u64,
    /// The worst severity in each affected team, by the team's position in [`Tally::teams`]. Distributions rate the same
    /// vulnerability differently.
    teams: BTreeMap<usize, i32>,
}

#[derive(Default)]
struct Tally {
    totals: ScanOverview,
    worst: [u64; 5],
    ranked: BTreeSet<(Reverse<SeverityCounts>, RepositoryName, Digest, u64)>,
    groups: Vec<Group>,
    group_of: HashMap<String, usize>,
    teams: Vec<TeamFindings>,
    team_of: HashMap<String, usize>,
}

impl Tally {
    fn rank(&mut self, name: &RepositoryName, digest: Digest, result: &ScanResult) {
        let counts = result.counts.iter().take(self.worst.len());
        match counts.into_iter().rposition(|count| *count > 0) {
            None if result.scanned_unix_ms == 0 => self.totals.failed += 1,
            None if !result.unsupported_os.is_empty() => self.totals.unsupported += 1,
            None => self.totals.clean += 1,
            Some(severity) => {
                self.worst[severity] += 1;
                let counts = Reverse(severity_counts(&result.counts));
                self.ranked
                    .insert((counts, name.clone(), digest, result.scanned_unix_ms));
                if self.ranked.len() > RANKED_MAX {
                    self.ranked.pop_last();
                }
            }
        }
        self.totals.truncated += u64::from(result.omitted.is_some());
    }

    /// Adds a finding to the group of its vulnerability, and returns that group's position.
    fn group(&mut self, finding: Finding) -> usize {
        let at = *self.group_of.entry(finding.id).or_insert(self.groups.len());
        if at == self.groups.len() {
            self.groups.push(Group::default());
        }
        let group = &mut self.groups[at];
        group.severity = group.severity.max(finding.severity);
        group.has_fix |= !finding.fixed.is_empty();
        if group.packages.len() < NAMED_MAX {
            group.packages.insert(finding.package);
        }
        at
    }

    fn add(
        &mut self,
        view: &dyn MetadataView,
        name: &RepositoryName,
        digests: Vec<Digest>,
        team: impl FnOnce() -> String,
    ) -> Result<(), ViewError> {
        let mut images = BTreeMap::<Digest, Vec<(Reverse<i32>, usize)>>::new();
        for digest in digests {
            let result = result(view, name, &digest)?;
            if result == ScanResult::default() {
                continue;
            }
            self.rank(name, digest, &result);
            if !result.findings.is_empty() {
                // The platforms of an index count as one image.
                let index = query::referencing(view, name, &digest, 1)?.pop();
                let groups = images.entry(index.unwrap_or(digest)).or_default();
                let findings = result.findings.into_iter();
                groups.extend(findings.map(|one| (Reverse(one.severity), self.group(one))));
                groups.sort_unstable_by_key(|(severity, group)| (*group, *severity));
                groups.dedup_by_key(|(_, group)| *group);
            }
        }
        if images.is_empty() {
            return Ok(());
        }
        let team = team();
        let at = *self.team_of.entry(team.clone()).or_insert(self.teams.len());
        if at == self.teams.len() {
            self.teams.push(TeamFindings {
                team,
                ..TeamFindings::default()
            });
        }
        self.teams[at].images += images.len() as u64;
        for (Reverse(severity), group) in images.into_values().flatten() {
            self.groups[group].images += 1;
            let worst = self.groups[group].teams.entry(at).or_default();
            *worst = severity.max(*worst);
        }
        Ok(())
    }

    fn finish(mut self) -> Overview {
        let mut counts = vec![[0; 5]; self.teams.len()];
        let mut groups = Vec::from_iter(
            self.group_of
                .into_iter()
                .map(|(id, at)| (id, &self.groups[at])),
        );
        for (team, severity) in self.groups.iter().flat_map(|group| &group.teams) {
            counts[*team][usize::try_from(*severity).unwrap_or(0).min(4)] += 1;
        }
        groups.sort_by(|(id, one), (other_id, other)| {
            (other.severity, other.images, id).cmp(&(one.severity, one.images, other_id))
        });
        let shown = |(id, group): (String, &Group)| VulnerabilityGroup {
            id,
            severity: severity_name(group.severity).to_owned(),
            packages: group.packages.iter().cloned().collect(),
            has_fix: group.has_fix,
            images: group.images,
            teams: Vec::from_iter(
                group
                    .teams
                    .keys()
                    .take(NAMED_MAX)
                    .map(|at| self.teams[*at].team.clone()),
            ),
            team_count: group.teams.len() as u64,
        };
        let vulnerabilities = groups.into_iter().take(RANKED_MAX).map(shown).collect();
        for (team, counts) in self.teams.iter_mut().zip(counts) {
            team.vulnerabilities = Some(severity_counts(&counts));
        }
        self.teams.sort_by_key(|team| Reverse(team.vulnerabilities));
        self.teams.truncate(TEAMS_MAX);
        Overview {
            totals: ScanOverview {
                worst: Some(severity_counts(&self.worst)),
                teams: self.teams,
                ..self.totals
            },
            ranked: self.ranked.into_iter().collect(),
            vulnerabilities,
        }
    }
}

/// The findings of many images. It has the 10,000 worst images, and the 10,000 worst vulnerabilities.
pub struct Overview {
    totals: ScanOverview,
    ranked: Vec<(Reverse<SeverityCounts>, RepositoryName, Digest, u64)>,
    vulnerabilities: Vec<VulnerabilityGroup>,
}

impl Overview {
    /// Reads the scan results of the repositories that match `within` and pass `is_wanted`.
    pub fn read(
        view: &dyn MetadataView,
        within: &[RepositoryPattern],
        is_wanted: impl Fn(&RepositoryName) -> bool,
        team_of: impl Fn(&RepositoryName) -> String,
    ) -> Result<Overview, ViewError> {
        let mut tally = Tally::default();
        if resource::list::<ScanResults>(view, "", None, 1)?.is_empty() {
            return Ok(tally.finish());
        }
        let mut names = query::matching_repositories(view, within, None, usize::MAX)?;
        names.retain(is_wanted);
        let scanned = (names.len() >= MANY_REPOSITORIES).then(|| scanned_digests(view));
        let scanned = scanned.transpose()?;
        for name in names {
            let mut digests = query::manifest_digests(view, &name, None)?;
            digests.retain(|digest| scanned.as_ref().is_none_or(|all| all.contains(digest)));
            tally.add(view, &name, digests, || team_of(&name))?;
        }
        Ok(tally.finish())
    }

    /// Returns the totals, with the first `limit` vulnerabilities and no images.
    pub fn groups(&self, limit: usize) -> ScanOverview {
        ScanOverview {
            vulnerabilities: self.vulnerabilities.iter().take(limit).cloned().collect(),
            ..self.totals.clone()
        }
    }

    /// Returns the totals, with the images and the vulnerabilities that follow the first `skip` of each.
    pub fn page(&self, view: &dyn MetadataView, skip: usize) -> Result<ScanOverview, ViewError> {
        let end = skip.saturating_add(PAGE);
        let next = |count: usize| (end < count).then_some(end as u64);
        let mut page = ScanOverview {
            next: next(self.ranked.len()),
            vulnerabilities: self
                .vulnerabilities
                .iter()
                .skip(skip)
                .take(PAGE)
                .cloned()
                .collect(),
            next_vulnerabilities: next(self.vulnerabilities.len()),
            ..self.totals.clone()
        };
        for (Reverse(findings), repository, digest, scanned_unix_ms) in
            self.ranked.iter().skip(skip).take(PAGE)
        {
            page.images.push(ScannedImage {
                tags: tags_above(view, repository, *digest)?,
                repository: repository.to_string(),
                digest: digest.to_string(),
                findings: Some(*findings),
                scanned_unix_ms: *scanned_unix_ms,
            });
        }
        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use metadata::policy::image_name;
    use metadata::testing::images::Images;
    use metadata::view::Counted;

    use super::*;

    fn overview(
        view: &dyn MetadataView,
        within: &str,
        skip: usize,
        is_wanted: bool,
    ) -> ScanOverview {
        let team_of = |name: &RepositoryName| name.as_str().split('/').next().unwrap().to_owned();
        let read = Overview::read(view, &[within.parse().unwrap()], |_| is_wanted, team_of);
        read.unwrap().page(view, skip).unwrap()
    }

    #[test]
    fn an_index_counts_once_for_each_vulnerability_of_its_platforms() {
        let mut images = Images::new("shop/api");
        let scanned = |images: &Images, body: &str, findings: &[(&str, i32, &str)]| {
            images.push(images.image(body, &[], &[]));
            let finding = |&(id, severity, package): &(&str, i32, &str)| Finding {
                id: id.to_owned(),
                severity,
                package: package.to_owned(),
                ..Finding::default()
            };
            let result = ScanResult {
                scanned_unix_ms: 1,
                findings: findings.iter().map(finding).collect(),
                ..ScanResult::default()
            };
            let name = image_name(&images.name, &Images::digest(body));
            images.apply(resource::put::<ScanResults>(&name, result, None).unwrap());
        };
        scanned(
            &images,
            "amd64",
            &[("CVE-1", 4, "ssl"), ("CVE-1", 4, "crypto")],
        );
        scanned(
            &images,
            "arm64",
            &[("CVE-1", 4, "ssl"), ("CVE-2", 1, "zip")],
        );
        images.push(images.index("index", &["amd64", "arm64"], &["v1"]));
        images.name = RepositoryName::parse("blog/web").unwrap();
        scanned(&images, "web", &[("CVE-2", 1, "zip")]);
        let page = overview(&images.log.snapshot(), "*", 0, true);
        let groups = page.vulnerabilities.iter().map(|one| {
            format!(
                "{} {} {} {:?} {:?}",
                one.id, one.severity, one.images, one.packages, one.teams
            )
        });
        assert_eq!(
            Vec::from_iter(groups),
            [
                r#"CVE-1 critical 1 ["crypto", "ssl"] ["shop"]"#,
                r#"CVE-2 low 2 ["zip"] ["blog", "shop"]"#
            ]
        );
        let teams = page
            .teams
            .iter()
            .map(|one| (one.team.as_str(), one.images, one.vulnerabilities.unwrap()));
        assert_eq!(
            Vec::from_iter(teams),
            [
                ("shop", 1, severity_counts(&[0, 1, 0, 0, 1])),
                ("blog", 1, severity_counts(&[0, 1]))
            ]
        );
    }

    #[test]
    fn many_repositories_share_a_result_without_a_lookup_for_each_unscanned_image() {
        let mut images = Images::new("app");
        let result = ScanResult {
            scanned_unix_ms: 1,
            ..ScanResult::default()
        };
        let name = image_name(&images.name, &Images::digest("own 0"));
        images.push(images.image("own 0", &[], &[]));
        images.apply(resource::put::<ScanResults>(&name, result, None).unwrap());
        for number in 0..MANY_REPOSITORIES {
            images.name = RepositoryName::parse(&format!("app{number}")).unwrap();
            images.push(images.image(&format!("own {number}"), &[], &[]));
        }
        let view = images.log.snapshot();
        let [all, fewer] = ["*", "app1*"].map(|pattern| {
            let view = Counted::new(&view);
            (overview(&view, pattern, 0, true).clean, view.reads())
        });
        assert_eq!((all.0, fewer.0), (2, 0));
        // The second pattern matches 111 repositories.
        let [each_of_all, each_of_fewer] = [all.1 / 1001, fewer.1 / 111];
        assert!(each_of_all < each_of_fewer, "{all:?} {fewer:?}");
    }

    #[test]
    fn one_critical_finding_outranks_any_number_of_lesser_ones() {
        let images = Images::new("app");
        for number in 0..60 {
            let tag = format!("v{number}");
            images.push(images.image(&tag, &[], &[&tag]));
            let result = ScanResult {
                scanned_unix_ms: 1,
                counts: vec![0, 0, 0, number, u64::from(number == 3)],
                ..ScanResult::default()
            };
            images.apply(
                resource::put::<ScanResults>(
                    &image_name(&images.name, &Images::digest(&tag)),
                    result,
                    None,
                )
                .unwrap(),
            );
        }
        let view = images.log.snapshot();
        let [first, second] = [0, 50].map(|skip| overview(&view, "*", skip, true));
        assert_eq!(
            [0, 1].map(|at| first.images[at].tags[0].as_str()),
            ["v3", "v59"]
        );
        assert_eq!(
            (first.next, second.next, second.images.len(), first.clean),
            (Some(50), None, 9, 1)
        );
        assert_eq!(first.worst, Some(severity_counts(&[0, 0, 0, 58, 1])));
        assert_eq!(
            overview(&view, "*", 0, false).worst,
            Some(SeverityCounts::default())
        );

        let of_team = |pattern: &str| {
            let view = Counted::new(&view);
            let page = overview(&view, pattern, 0, true);
            (page, view.reads())
        };
        assert_eq!(of_team("app").0, first);
        assert!(of_team("other/*").1 < 5, "other teams' results were read");
    }
}
