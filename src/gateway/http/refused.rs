//! The reasons for which the gateway responds to a request itself, with an error.

use hyper::StatusCode;

/// The reason why the gateway responds with an error instead of a backend's response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    InvalidHost,
    InvalidTarget,
    AmbiguousPath,
    ForwardProxy,
    UnknownRequestEncoding,
    BodyBroken,
    BodyStalled,
    NotAllowed,
    NoLogin,
    TooManyLogins,
    NoUsers,
    NoRoute,
    NoneReady,
    /// This member has no task for the request, so the calling gateway should try another member.
    NotHere,
    BrokenOff,
    MemberDied,
    UnreadableResponse,
    UnknownResponseEncoding,
}

impl Rejection {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::InvalidHost | Self::InvalidTarget | Self::AmbiguousPath | Self::BodyBroken => {
                StatusCode::BAD_REQUEST
            }
            Self::ForwardProxy => StatusCode::METHOD_NOT_ALLOWED,
            Self::UnknownRequestEncoding => StatusCode::NOT_IMPLEMENTED,
            Self::BodyStalled => StatusCode::REQUEST_TIMEOUT,
            Self::NotAllowed => StatusCode::FORBIDDEN,
            Self::NoLogin => StatusCode::UNAUTHORIZED,
            Self::TooManyLogins => StatusCode::TOO_MANY_REQUESTS,
            Self::NoRoute => StatusCode::NOT_FOUND,
            Self::NoUsers | Self::NoneReady => StatusCode::SERVICE_UNAVAILABLE,
            Self::NotHere => StatusCode::MISDIRECTED_REQUEST,
            Self::BrokenOff
            | Self::MemberDied
            | Self::UnreadableResponse
            | Self::UnknownResponseEncoding => StatusCode::BAD_GATEWAY,
        }
    }

    /// Returns the text for the response's body and the access log.
    pub(super) fn message(self) -> &'static str {
        match self {
            Self::InvalidHost => "the request has no valid Host header",
            Self::InvalidTarget => "the request has no valid target",
            Self::AmbiguousPath => "the request path is ambiguous",
            Self::ForwardProxy => "this is not a forward proxy",
            Self::UnknownRequestEncoding => "the only supported transfer encoding is chunked",
            Self::BodyBroken => "the body of the request is malformed or incomplete",
            Self::BodyStalled => "the body of the request arrived too slowly",
            Self::NotAllowed => "this address is not allowed",
            Self::NoLogin => "a user name and a password are required",
            Self::TooManyLogins => "too many wrong passwords have come from this address",
            Self::NoUsers => {
                "this member cannot read the secret of basic_auth, or its lines are not USER:PASSWORD"
            }
            Self::NoRoute => "no service is published at this address",
            Self::NoneReady => "no task of this service is ready",
            Self::NotHere => "no task of this service is ready on this member",
            Self::BrokenOff => "the task closed the connection without a response",
            Self::MemberDied => "the machine that was handling this request has become unreachable",
            Self::UnreadableResponse => {
                "the task's response is not valid HTTP, or its header is too large"
            }
            Self::UnknownResponseEncoding => "the task used a transfer encoding other than chunked",
        }
    }
}
