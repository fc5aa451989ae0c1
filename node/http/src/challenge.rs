//! Detects clients that cannot use Bearer authentication when the registry's certificate comes from a private CA.

/// Returns true for clients that need a Basic challenge: BuildKit, and Docker with the containerd image store. They
/// trust the CAs in `certs.d` for registry requests but not for token requests. Docker's classic store and plain
/// containerd are not affected.
pub(super) fn needs_basic(user_agent: &str) -> bool {
    let mut words = user_agent.split(' ');
    match words.next() {
        Some(first) if first.starts_with("buildkit/") => true,
        // Ignore everything from `UpstreamClient(` on, which describes the program that called dockerd.
        Some(first) if first.starts_with("docker/") => words
            .take_while(|word| !word.starts_with("UpstreamClient("))
            .any(|word| word.starts_with("containerd-client/")),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_buildkit_and_the_containerd_store_need_basic() {
        for (user_agent, expected) in [
            ("buildkit/v0.11 moby/v24.0", true),
            (
                "docker/28.5.2 os/linux containerd-client/2.1.9 UpstreamClient(Docker-Client/28.5.2)",
                true,
            ),
            (
                "docker/28.5.2 os/linux UpstreamClient(Docker-Client/28.5.2)",
                false,
            ),
            (
                "docker/28.5.2 UpstreamClient(tool/1 containerd-client/2.1.9)",
                false,
            ),
            ("containerd/2.1.9+unknown", false),
            ("tool/1 buildkit/v0.11", false),
            ("", false),
        ] {
            assert_eq!(needs_basic(user_agent), expected, "{user_agent}");
        }
    }
}
