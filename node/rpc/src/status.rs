//! THE mapping from what administration can end with to gRPC.

use admin::AdminError;
use autopilot::AutopilotError;
use consensus::{MembershipError, RestoreError};
use metadata::log::LogError;
use metadata::response::Rejection;
use metadata::view::{Stopped, ViewError};
use proto::error_code;
use registry::gc::GcError;
use registry::placement::PlacementError;
use tonic::Status;
use tonic::metadata::MetadataValue;
use trust::TrustError;

/// The status for an error of a service of `admin`.
pub fn of_admin(error: AdminError) -> Status {
    let message = error.to_string();
    match error {
        AdminError::Denied(_) | AdminError::Forbidden(_) | AdminError::AuthOff => {
            Status::permission_denied(message)
        }
        AdminError::LoginRequired => Status::unauthenticated(message),
        AdminError::EventsGone { .. } => Status::out_of_range(message),
        AdminError::Invalid(_) => Status::invalid_argument(message),
        AdminError::NotFound(_) => Status::not_found(message),
        AdminError::Exists(_) | AdminError::Replaceable(_) => Status::already_exists(message),
        AdminError::Precondition(_) | AdminError::Held(_) => Status::failed_precondition(message),
        AdminError::Corrupt(_) => Status::data_loss(message),
        AdminError::NoSpace(_) | AdminError::Throttled(_) => Status::resource_exhausted(message),
        AdminError::Conflict => Status::aborted(message),
        AdminError::Pending(_) => with_code(Status::aborted(message), error_code::PENDING),
        AdminError::Unavailable(_) => Status::unavailable(message),
        AdminError::Internal(_) => Status::internal(message),
    }
}

/// The status for an error of autopilot.
pub fn of_autopilot(error: AutopilotError) -> Status {
    let message = error.to_string();
    match error {
        AutopilotError::Membership(error) => of_membership(&error),
        AutopilotError::Log(error) => of_log(&error, message),
        AutopilotError::View(error) => of_view(&error),
        AutopilotError::Invalid(_) => Status::invalid_argument(message),
        AutopilotError::Refused(_) => Status::failed_precondition(message),
        AutopilotError::Unavailable(_) => Status::unavailable(message),
    }
}

/// Says why a change of membership was refused.
pub fn of_membership(error: &MembershipError) -> Status {
    let message = error.to_string();
    match error {
        MembershipError::NotLeader { .. } => Status::unavailable(message),
        MembershipError::Busy => Status::aborted(message),
        MembershipError::AlreadyInitialized => Status::already_exists(message),
        MembershipError::Invalid(_) => Status::invalid_argument(message),
        MembershipError::Unknown { .. } => Status::not_found(message),
        MembershipError::SilentSuccessor { .. }
        | MembershipError::NoSuccessor
        | MembershipError::Edge { .. }
        | MembershipError::TooOld { .. }
        | MembershipError::TooFewNodes { .. }
        | MembershipError::Leads { .. }
        | MembershipError::NotDraining { .. }
        | MembershipError::TooFewVoters { .. }
        | MembershipError::NoMajority { .. }
        | MembershipError::CopiesLeft { .. } => Status::failed_precondition(message),
        MembershipError::Removed { .. } => with_code(
            Status::failed_precondition(message),
            error_code::NODE_REMOVED,
        ),
        MembershipError::Refused(rejection) => of_rejection(rejection, message),
        MembershipError::Log(error) => of_log(error, message),
        MembershipError::View(error) => of_view(error),
        // `clusterctl` asks again: a node that is on its way may take longer than one request.
        MembershipError::Silent { .. }
        | MembershipError::TooFarBehind { .. }
        | MembershipError::NotIntroduced { .. }
        | MembershipError::NotTakenOver { .. } => Status::deadline_exceeded(message),
        MembershipError::OutcomeUnknown => Status::unknown(message),
        MembershipError::Fatal(_) => Status::internal(message),
    }
}

fn with_code(mut status: Status, code: &'static str) -> Status {
    let code = MetadataValue::from_static(code);
    status.metadata_mut().insert(error_code::KEY, code);
    status
}

/// Says why a secret was not replaced, or is none.
pub fn of_trust(error: &TrustError) -> Status {
    let message = error.to_string();
    match error {
        TrustError::UnknownSecret(_) => Status::aborted(message),
        TrustError::NoSecret
        | TrustError::File { .. }
        | TrustError::Exposed { .. }
        | TrustError::Malformed { .. }
        | TrustError::Stranger(_) => Status::failed_precondition(message),
        TrustError::Issue(_) | TrustError::Encrypt | TrustError::Unusable(_) => {
            Status::internal(message)
        }
    }
}

/// The state could not be read, or not to its end.
pub fn of_view(error: &ViewError) -> Status {
    let message = error.to_string();
    if error.0.is::<Stopped>() {
        return Status::unavailable(message);
    }
    Status::internal(message)
}

/// Says why garbage collection did not do what it was asked for.
pub(super) fn of_gc(error: &GcError) -> Status {
    let message = error.to_string();
    match error {
        GcError::Paused(_) | GcError::NodeUnreachable(_) | GcError::NodeFailed(..) => {
            Status::failed_precondition(message)
        }
        GcError::NotAHolder => Status::invalid_argument(message),
        GcError::Busy => Status::resource_exhausted(message),
        GcError::Refused(rejection) => of_rejection(rejection, message),
        GcError::Unavailable(error) => of_log(error, message),
        GcError::Unreadable(_) | GcError::Blobs(_) | GcError::Unexpected(_) => {
            Status::internal(message)
        }
        GcError::Interrupted(_) | GcError::BucketUpload(..) => Status::aborted(message),
        // Of a node that led when it was asked.
        GcError::NotLeader | GcError::Stopping => Status::unavailable(message),
    }
}

/// Says why rules of placement were not set or explained.
pub(super) fn of_placement(error: &PlacementError) -> Status {
    let message = error.to_string();
    match error {
        PlacementError::Unsatisfiable { .. } | PlacementError::TooLarge => {
            Status::failed_precondition(message)
        }
        PlacementError::Refused(rejection) => of_rejection(rejection, message),
        PlacementError::Unavailable(error) => of_log(error, message),
        PlacementError::Unreadable(error) => of_view(error),
    }
}

/// Says why a node was not restored.
pub fn of_restore(error: &RestoreError) -> Status {
    let message = error.to_string();
    match error {
        RestoreError::NotEmpty { .. }
        | RestoreError::NotWaiting
        | RestoreError::Forming
        | RestoreError::TooOld { .. } => Status::failed_precondition(message),
        RestoreError::Busy => Status::aborted(message),
        RestoreError::Storage(_) => Status::data_loss(message),
        RestoreError::View(error) => of_view(error),
        RestoreError::Raft(_) => Status::internal(message),
        RestoreError::Late => Status::unavailable(message),
    }
}

/// The status for an error of the log.
pub fn of_log(error: &LogError, message: String) -> Status {
    match error {
        LogError::NotArchived
        | LogError::NoLeader
        | LogError::QuorumLost
        | LogError::Lagging
        | LogError::ShuttingDown => Status::unavailable(message),
        LogError::NotInForce { .. } => Status::failed_precondition(message),
        LogError::OutcomeUnknown => Status::unknown(message),
        LogError::DryRun | LogError::Fatal(_) => Status::internal(message),
    }
}

/// The status for an error of a command that was rejected.
pub fn of_rejection(rejection: &Rejection, message: String) -> Status {
    match rejection {
        Rejection::RepositoryUnknown
        | Rejection::BlobUnknown
        | Rejection::ManifestUnknown
        | Rejection::TagUnknown
        | Rejection::NodeUnknown(_) => Status::not_found(message),
        Rejection::AlreadyInitialized | Rejection::NotDeleted => Status::already_exists(message),
        Rejection::OutOfBounds => Status::invalid_argument(message),
        Rejection::NotInitialized
        | Rejection::ReferencesUnknown(_)
        | Rejection::SizeMismatch { .. }
        | Rejection::BlobReferenced { .. }
        | Rejection::PreconditionFailed { .. }
        | Rejection::TicketClosed(_)
        | Rejection::TooFewCopies { .. }
        | Rejection::DiskMismatch(_)
        | Rejection::NodeTooOld(_)
        | Rejection::NodeNotUp(_)
        | Rejection::NodeHoldsCopies(_)
        | Rejection::NotAHolder(_)
        | Rejection::OverwriteDenied(_)
        | Rejection::Kept(_)
        | Rejection::LoginRequired
        | Rejection::GcPaused
        | Rejection::BlobsHeld
        | Rejection::NodeOutsideRegions(_) => Status::failed_precondition(message),
        Rejection::Immutable { .. }
        | Rejection::QuotaExceeded { .. }
        | Rejection::UploadsExceedQuota { .. } => {
            Status::failed_precondition(registry::error::describe(rejection))
        }
        Rejection::NodeRemoved(_) => with_code(
            Status::failed_precondition(message),
            error_code::NODE_REMOVED,
        ),
        Rejection::TokenExpired | Rejection::TokenUsed { .. } => Status::permission_denied(message),
        Rejection::StaleEpoch { .. }
        | Rejection::StaleRules { .. }
        | Rejection::StaleResource { .. }
        | Rejection::RequestTooOld => Status::aborted(message),
    }
}

#[cfg(test)]
mod tests {
    use metadata::ids::NodeId;
    use tonic::Code;

    use super::*;

    #[test]
    fn who_does_not_answer_is_waited_for_unless_it_shall_lead() {
        let node = NodeId(4);
        for (error, code) in [
            (MembershipError::Silent { node }, Code::DeadlineExceeded),
            (
                MembershipError::NotIntroduced { node },
                Code::DeadlineExceeded,
            ),
            (
                MembershipError::SilentSuccessor { node },
                Code::FailedPrecondition,
            ),
        ] {
            assert_eq!(of_membership(&error).code(), code, "{error}");
        }
    }

    #[test]
    fn who_led_a_moment_ago_is_not_asked_in_vain() {
        // `clusterctl` asks again, and finds who leads now.
        assert_eq!(of_gc(&GcError::NotLeader).code(), Code::Unavailable);
        let paused = GcError::Paused("why".to_owned());
        assert_eq!(of_gc(&paused).code(), Code::FailedPrecondition);
    }

    #[test]
    fn a_removed_node_is_refused_with_a_code_that_survives_forwarding() {
        let node = NodeId(4);
        for error in [
            MembershipError::Removed { node },
            MembershipError::Refused(Rejection::NodeRemoved(node)),
        ] {
            let mut status = of_membership(&error);
            // Leader to follower, follower to client.
            for _ in 0..2 {
                let response = status.into_http::<()>();
                status = Status::from_header_map(response.headers()).unwrap();
            }
            assert_eq!(status.code(), Code::FailedPrecondition);
            let code = status.metadata().get("argosy-error-code").unwrap();
            assert_eq!(code.to_str().unwrap(), "NODE_REMOVED");
        }
    }
}
