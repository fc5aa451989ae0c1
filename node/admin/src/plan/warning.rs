//! The two kinds of warning. See decision 85.

/// A warning in a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Warning {
    /// An effect that the request does not name: refused pulls, deleted images that are in use, a weaker rule or wider
    /// access. It stops the change unless the caller accepts it.
    Harm(String),
    /// A likely mistake, or an effect that the request names. It stops the change only in strict mode.
    Hint(String),
}

impl Warning {
    /// Rewrites the warning's text, and keeps its kind.
    pub(crate) fn map(self, rewrite: impl FnOnce(String) -> String) -> Warning {
        match self {
            Warning::Harm(text) => Warning::Harm(rewrite(text)),
            Warning::Hint(text) => Warning::Hint(rewrite(text)),
        }
    }
}

/// Classifies each text as harm.
pub(crate) fn harms(texts: impl IntoIterator<Item = String>) -> Vec<Warning> {
    texts.into_iter().map(Warning::Harm).collect()
}

/// Classifies each text as a hint.
pub(crate) fn hints(texts: impl IntoIterator<Item = String>) -> Vec<Warning> {
    texts.into_iter().map(Warning::Hint).collect()
}
