//! Decides whether a client's download can be redirected to a given node. Real redirects, `route explain`, `route add`
//! and `health` all use this check.

use std::time::Duration;

use proto::blob::Downloads;

use crate::download::{Client, Connection};

/// A node that has not answered a ping for this long gets no redirects. Pings are sent every second, but a peer that is
/// down can delay a round of pings by two seconds.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The maximum time by which a target node's clock may be ahead. A signed URL is valid for five minutes, and a client
/// may need part of that time for retries.
const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(120);

/// The reason why downloads are not redirected to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it is unreachable")]
    Unreachable,
    #[error("it is not ready")]
    NotReady,
    #[error("it is catching up")]
    Behind,
    #[error("it is drained")]
    Drained,
    #[error("its clock is ahead, so it would refuse the signed URLs; set its clock")]
    Clock,
    #[error("its certificate is not valid for the host of http.advertise")]
    Certificate,
    #[error("its certificate has expired, or is not valid yet; replace it")]
    Expired,
    #[error("it serves plain HTTP, and clients of HTTPS are not sent there; enable TLS on it")]
    PlainHttp,
    #[error("clients behind a proxy that terminates TLS may not trust its CA; {VOUCH}")]
    BehindProxy,
    #[error("clients of this node may not trust its CA; {VOUCH}")]
    OtherCa,
    #[error("the client refuses redirects to private addresses")]
    PrivateAddress,
    #[error(
        "the node's http.advertise and the route's network differ in their IP version; advertise \
         an address or a DNS name that the route's clients can reach"
    )]
    IpVersion,
}

const VOUCH: &str = "if they do, add the route again with --clients-trust-ca";

impl Obstacle {
    /// Returns the value of the `outcome` label in the redirect metric.
    pub(super) fn label(self) -> &'static str {
        match self {
            Obstacle::Unreachable => "unreachable",
            Obstacle::NotReady | Obstacle::Drained => "not-ready",
            Obstacle::Behind => "behind",
            Obstacle::Clock => "clock",
            Obstacle::Certificate | Obstacle::Expired | Obstacle::PlainHttp => "certificate",
            Obstacle::BehindProxy | Obstacle::OtherCa => "untrusted",
            Obstacle::PrivateAddress => "private-address",
            Obstacle::IpVersion => "ip-version",
        }
    }

    /// Returns true if the problem persists until an operator fixes it. `health` reports the temporary problems as part
    /// of the node's status instead.
    pub(super) fn needs_operator(self) -> bool {
        !matches!(
            self,
            Obstacle::Unreachable | Obstacle::NotReady | Obstacle::Behind
        )
    }
}

/// Whether a download may be redirected to a particular node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Takes,
    /// The client may not trust the node's certificate, but is redirected anyway, because version 0.4.0 stored the route.
    Doubtful(Obstacle),
    Blocked(Obstacle),
}

/// A client that matches a route. The fields are used to decide where the client can be redirected.
pub(super) struct Routed<'a> {
    pub(super) client: &'a Client<'a>,
    /// Whether the operator has declared that the route's clients trust the target nodes' CA. See
    /// `Route::clients_trust_ca`.
    pub(super) trusts_ca: Option<bool>,
    /// The issuer of this node's certificate.
    pub(super) own_issuer: &'a str,
    pub(super) now_ms: u64,
}

impl Routed<'_> {
    /// Decides whether the client can be redirected to a node. `offer` is the download status from that node's last
    /// ping response, with the age of the response.
    pub(super) fn judge(&self, offer: Option<&(Downloads, Duration)>, is_drained: bool) -> Verdict {
        let Some((offer, silence)) = offer.filter(|(_, silence)| *silence < SILENCE_MAX) else {
            return Verdict::Blocked(Obstacle::Unreachable);
        };
        let drained = is_drained.then_some(Obstacle::Drained);
        if let Some(obstacle) = drained.or(self.failure(offer, *silence)) {
            return Verdict::Blocked(obstacle);
        }
        match self.distrust(offer) {
            None => Verdict::Takes,
            Some(doubt) if self.trusts_ca.is_none() => Verdict::Doubtful(doubt),
            Some(obstacle) => Verdict::Blocked(obstacle),
        }
    }

    /// Returns the reason why a download from the node would certainly fail, if there is one.
    fn failure(&self, offer: &Downloads, silence: Duration) -> Option<Obstacle> {
        let state = offer.state.as_ref();
        let ahead = state.map(|state| {
            (Duration::from_millis(state.unix_ms) + silence)
                .saturating_sub(Duration::from_millis(self.now_ms))
        });
        let certificate = offer.certificate.as_ref();
        let is_expired = certificate
            .is_some_and(|one| !(one.not_before_ms..one.not_after_ms).contains(&self.now_ms));
        let needs_tls = self.client.connection != Connection::Plain;
        let checks = [
            (!offer.is_ready, Obstacle::NotReady),
            (state.is_some_and(|state| state.is_behind), Obstacle::Behind),
            (ahead > Some(CLOCK_AHEAD_MAX), Obstacle::Clock),
            (offer.lacks_name, Obstacle::Certificate),
            (is_expired, Obstacle::Expired),
            (needs_tls && !is_https(offer), Obstacle::PlainHttp),
            (self.client.refuses(&offer.url), Obstacle::PrivateAddress),
            (
                self.client.has_other_ip_version(&offer.url),
                Obstacle::IpVersion,
            ),
        ];
        checks
            .into_iter()
            .find(|(applies, _)| *applies)
            .map(|(_, obstacle)| obstacle)
    }

    /// Returns the reason why the client may not trust the node's certificate, if there is one.
    fn distrust(&self, offer: &Downloads) -> Option<Obstacle> {
        let certificate = offer.certificate.as_ref();
        if !is_https(offer)
            || self.trusts_ca == Some(true)
            || certificate.is_some_and(|one| one.is_public)
        {
            return None;
        }
        match self.client.connection {
            Connection::Tls if certificate.is_none_or(|one| one.issuer == self.own_issuer) => None,
            Connection::Tls | Connection::Plain => Some(Obstacle::OtherCa),
            Connection::TlsProxy => Some(Obstacle::BehindProxy),
        }
    }
}

pub(super) fn is_https(offer: &Downloads) -> bool {
    offer.url.starts_with("https://")
}

#[cfg(test)]
mod tests {
    use proto::blob::{DownloadCertificate, DownloadState};

    use super::*;

    const NOW_MS: u64 = 1_000_000;

    fn judge(
        connection: Connection,
        trusts_ca: Option<bool>,
        change: fn(&mut Downloads),
    ) -> Verdict {
        let mut offer = Downloads {
            url: "https://10.0.0.4:5000".to_owned(),
            is_ready: true,
            lacks_name: false,
            state: Some(DownloadState {
                unix_ms: NOW_MS,
                ..DownloadState::default()
            }),
            certificate: Some(DownloadCertificate {
                issuer: "cluster".to_owned(),
                not_after_ms: 2 * NOW_MS,
                ..DownloadCertificate::default()
            }),
        };
        change(&mut offer);
        let client = &Client {
            address: Some([10, 0, 0, 9].into()),
            connection,
            ..Client::default()
        };
        let routed = Routed {
            client,
            trusts_ca,
            own_issuer: "cluster",
            now_ms: NOW_MS,
        };
        assert_eq!(
            routed.judge(Some(&(offer.clone(), SILENCE_MAX)), false),
            Verdict::Blocked(Obstacle::Unreachable)
        );
        routed.judge(Some(&(offer, Duration::ZERO)), false)
    }

    fn state(offer: &mut Downloads) -> &mut DownloadState {
        offer.state.as_mut().unwrap()
    }

    fn certificate(offer: &mut Downloads) -> &mut DownloadCertificate {
        offer.certificate.as_mut().unwrap()
    }

    #[test]
    fn a_sure_failure_stops_every_route() {
        let cases: [(fn(&mut Downloads), _); 7] = [
            (|offer| offer.is_ready = false, Obstacle::NotReady),
            (|offer| state(offer).is_behind = true, Obstacle::Behind),
            (|offer| state(offer).unix_ms += 360_000, Obstacle::Clock),
            (|offer| offer.lacks_name = true, Obstacle::Certificate),
            (
                |offer| certificate(offer).not_after_ms = NOW_MS,
                Obstacle::Expired,
            ),
            (
                |offer| offer.url = "http://a".to_owned(),
                Obstacle::PlainHttp,
            ),
            (
                |offer| offer.url = "https://[fd00::4]:5000".to_owned(),
                Obstacle::IpVersion,
            ),
        ];
        for (change, obstacle) in cases {
            for trusts_ca in [None, Some(false), Some(true)] {
                assert_eq!(
                    judge(Connection::Tls, trusts_ca, change),
                    Verdict::Blocked(obstacle)
                );
            }
        }
        let slow_clock = judge(Connection::Tls, Some(false), |offer| {
            state(offer).unix_ms = 0
        });
        assert_eq!(slow_clock, Verdict::Takes);
    }

    #[test]
    fn an_unseen_ca_needs_the_operators_word() {
        use Connection::{Plain, Tls, TlsProxy};
        use Obstacle::{BehindProxy, OtherCa};
        let same: fn(&mut Downloads) = |_| ();
        let other: fn(&mut Downloads) = |offer| certificate(offer).issuer.clear();
        let public: fn(&mut Downloads) = |offer| certificate(offer).is_public = true;
        for (connection, trusts_ca, change, verdict) in [
            (Tls, Some(false), same, Verdict::Takes),
            (Tls, Some(false), other, Verdict::Blocked(OtherCa)),
            (Plain, Some(false), same, Verdict::Blocked(OtherCa)),
            (TlsProxy, Some(false), same, Verdict::Blocked(BehindProxy)),
            (TlsProxy, Some(true), same, Verdict::Takes),
            (TlsProxy, Some(false), public, Verdict::Takes),
            (TlsProxy, None, same, Verdict::Doubtful(BehindProxy)),
        ] {
            assert_eq!(
                judge(connection, trusts_ca, change),
                verdict,
                "{connection:?} {trusts_ca:?}"
            );
        }
    }
}
