//! The import table: which package may depend on what.

/// What one package may import.
pub(crate) struct Room {
    pub(crate) package: &'static str,
    /// Packages of the workspace.
    pub(crate) floors_below: &'static [&'static str],
    /// Libraries, where the whole list is fixed. Elsewhere [`HOMES`] says what is forbidden.
    pub(crate) libraries: Option<&'static [&'static str]>,
    /// May use the generated gRPC code of `proto`, and with it the network.
    pub(crate) grpc: bool,
}

const fn room(package: &'static str, floors_below: &'static [&'static str]) -> Room {
    Room {
        package,
        floors_below,
        libraries: None,
        grpc: false,
    }
}

/// Lowest floor first. A package that is not here does not pass: a new one needs a decision.
pub(crate) const ROOMS: &[Room] = &[
    Room {
        libraries: Some(&[
            "bytes",
            "prost",
            "serde",
            "utoipa",
            "tonic",
            "tonic-prost",
            "protox",
            "tonic-prost-build",
        ]),
        ..room("proto", &[])
    },
    Room {
        libraries: Some(&[
            "encoding_rs",
            "humantime",
            "parse-size",
            "serde",
            "serde_json",
            "thiserror",
            "toml_parser",
            "url",
        ]),
        ..room("input", &[])
    },
    Room {
        libraries: Some(&[
            "aws-lc-rs",
            "base64",
            "hmac",
            "percent-encoding",
            "serde",
            "serde_json",
            "sha2",
            "thiserror",
        ]),
        ..room("oci", &[])
    },
    Room {
        libraries: Some(&[
            "futures",
            "opentelemetry",
            "opentelemetry_sdk",
            "parking_lot",
            "prometheus",
            "rand",
            "tokio",
            "tokio-util",
            "tracing",
        ]),
        ..room("runtime", &[])
    },
    Room {
        libraries: Some(&[
            "async-trait",
            "bytes",
            "parking_lot",
            "prost",
            "sha2",
            "thiserror",
        ]),
        ..room("metadata", &["oci", "proto"])
    },
    Room {
        libraries: Some(&[
            "aws-lc-rs",
            "base64",
            "ed25519-dalek",
            "hmac",
            "httpdate",
            "hyper-util",
            "ipnet",
            "parking_lot",
            "rand",
            "rcgen",
            "reqwest",
            "rustix",
            "rustls-native-certs",
            "rustls-pki-types",
            "rustls-webpki",
            "sha2",
            "tempfile",
            "thiserror",
            "tokio",
            "tokio-rustls",
            "tonic",
            "tower",
            "webpki-root-certs",
            "x509-parser",
        ]),
        ..room("trust", &["input"])
    },
    room("boxed", &[]),
    room("objects", &["input", "trust"]),
    Room {
        grpc: true,
        ..room("striping", &["proto"])
    },
    room("storage", &["oci", "metadata", "runtime"]),
    Room {
        grpc: true,
        ..room(
            "consensus",
            &[
                "oci", "striping", "metadata", "storage", "runtime", "trust", "proto",
            ],
        )
    },
    Room {
        grpc: true,
        ..room(
            "replication",
            &[
                "oci", "striping", "metadata", "storage", "runtime", "trust", "proto",
            ],
        )
    },
    room(
        "registry",
        &[
            "input",
            "oci",
            "metadata",
            "storage",
            "replication",
            "runtime",
            "proto",
        ],
    ),
    room(
        "access",
        &["input", "oci", "metadata", "runtime", "trust", "proto"],
    ),
    room("tls", &["metadata", "runtime", "trust", "proto", "access"]),
    room(
        "webhook",
        &[
            "oci", "input", "metadata", "runtime", "trust", "proto", "access",
        ],
    ),
    room(
        "mirror",
        &[
            "input", "oci", "metadata", "runtime", "trust", "proto", "registry", "access",
        ],
    ),
    room(
        "bucket",
        &[
            "objects",
            "oci",
            "metadata",
            "runtime",
            "proto",
            "storage",
            "replication",
        ],
    ),
    room(
        "policy",
        &[
            "input", "oci", "metadata", "runtime", "trust", "proto", "registry", "mirror",
        ],
    ),
    room("autopilot", &["metadata", "runtime", "proto", "consensus"]),
    room("airgap", &["input", "oci", "trust"]),
    room(
        "admin",
        &[
            "boxed", "input", "oci", "metadata", "runtime", "trust", "proto", "storage",
            "registry", "access", "airgap", "webhook", "mirror", "policy",
        ],
    ),
    room(
        "responses",
        &["oci", "metadata", "runtime", "registry", "access", "admin"],
    ),
    room(
        "web",
        &[
            "input",
            "oci",
            "runtime",
            "metadata",
            "proto",
            "access",
            "policy",
            "admin",
            "responses",
        ],
    ),
    Room {
        grpc: true,
        ..room(
            "rpc",
            &[
                "oci",
                "metadata",
                "runtime",
                "trust",
                "proto",
                "storage",
                "consensus",
                "replication",
                "registry",
                "access",
                "mirror",
                "autopilot",
                "airgap",
                "admin",
            ],
        )
    },
    room(
        "config",
        &[
            "input", "trust", "oci", "metadata", "proto", "striping", "storage", "registry",
            "access", "tls", "webhook", "mirror", "bucket", "policy", "admin",
        ],
    ),
    room(
        "node-http",
        &[
            "input",
            "oci",
            "metadata",
            "runtime",
            "trust",
            "proto",
            "storage",
            "replication",
            "registry",
            "access",
            "tls",
            "mirror",
            "policy",
            "admin",
            "responses",
            "web",
            "rpc",
            "config",
        ],
    ),
    room("delta", &[]),
    room("archive", &["input", "oci", "trust", "airgap"]),
    Room {
        grpc: true,
        ..room("node", &ALL_OF_THE_NODE)
    },
    Room {
        grpc: true,
        ..room(
            "cli",
            &[
                "input", "oci", "runtime", "trust", "objects", "proto", "airgap", "archive",
                "delta",
            ],
        )
    },
    Room {
        grpc: true,
        ..room("tests", &ALL)
    },
    Room {
        grpc: true,
        ..room("container-tests", &ALL)
    },
    room("fuzz-tests", &ALL),
    room(ENTROPY, &[]),
    Room {
        grpc: true,
        ..room(
            "simulation",
            &[
                "oci", "proto", "runtime", "trust", "metadata", "storage", "node", "tests", ENTROPY,
            ],
        )
    },
    room(
        FIXTURE,
        &[
            "objects",
            "metadata",
            "runtime",
            "trust",
            "proto",
            "storage",
            "replication",
            "registry",
            "access",
            "mirror",
        ],
    ),
    // An abstraction of the protocols: it shares no code with what it judges.
    room("model-tests", &[]),
];

const ALL_OF_THE_NODE: [&str; 26] = [
    "node-http",
    "config",
    "objects",
    "rpc",
    "responses",
    "web",
    "striping",
    "autopilot",
    "input",
    "policy",
    "bucket",
    "webhook",
    "airgap",
    "oci",
    "runtime",
    "trust",
    "proto",
    "metadata",
    "storage",
    "consensus",
    "replication",
    "registry",
    "access",
    "tls",
    "admin",
    "mirror",
];
const ALL: [&str; 20] = [
    "delta",
    "input",
    "policy",
    "airgap",
    "archive",
    "oci",
    "runtime",
    "trust",
    "proto",
    "metadata",
    "storage",
    "consensus",
    "replication",
    "registry",
    "access",
    "tls",
    "admin",
    "mirror",
    "node",
    "cli",
];

/// Packages that are nothing but tests: any library may be used there, and unfinished work is no product.
pub(crate) const TEST_PACKAGES: [&str; 7] = [
    "tests",
    "simulation",
    ENTROPY,
    "container-tests",
    "fuzz-tests",
    "model-tests",
    FIXTURE,
];

/// The only package with `unsafe`. It makes keys predictable, so only the simulator may import it.
pub(crate) const ENTROPY: &str = "entropy";

/// Any package may import it, but only for its tests.
pub(crate) const FIXTURE: &str = "fixture";

/// Libraries that live in few rooms, so that replacing one changes few crates.
pub(crate) const HOMES: &[(&str, &[&str])] = &[
    ("openraft", &["consensus"]),
    ("rocksdb", &["storage"]),
    ("librocksdb-sys", &[]),
    (
        "tonic",
        &[
            "proto",
            "striping",
            "trust",
            "consensus",
            "replication",
            "rpc",
            "node",
            "cli",
        ],
    ),
    ("rcgen", &["trust", "tls"]),
    ("rustls-webpki", &["trust"]),
    ("tokio-rustls", &["trust", "tls"]),
    ("tonic-prost", &["proto", "cli"]),
    ("axum", &["node", "node-http", "responses", "web"]),
    (
        "hyper",
        &[
            "node",
            "node-http",
            "consensus",
            "replication",
            "mirror",
            "cli",
        ],
    ),
    (
        "http",
        &[
            "node",
            "node-http",
            "config",
            "responses",
            "web",
            "striping",
            "consensus",
            "replication",
            "bucket",
            "objects",
            "tls",
            "rpc",
            "cli",
        ],
    ),
    (
        "reqwest",
        &[
            "mirror", "access", "trust", "webhook", "objects", "tls", "node", "cli",
        ],
    ),
    ("object_store", &["cli", "objects", "bucket", "mirror"]),
    ("clap", &["node", "cli"]),
    ("toml", &["node", "config", "cli", "admin"]),
    ("anyhow", &["node", "cli"]),
    ("tracing-subscriber", &["node-http", "config"]),
];
