//! Which clients cannot follow a Bearer challenge to a registry with a private CA.

/// BuildKit and Docker's containerd image store trust `certs.d` for the registry, but not for its token endpoint. With
/// a Basic challenge they need no token. Docker's classic store and plain containerd do not match.
pub(super) fn needs_basic(user_agent: &str) -> bool {
    let mut words = user_agent.split(' ');
    match words.next() {
        Some(first) if first.starts_with("buildkit/") => true,
        // The rest describes the program that called dockerd.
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
