//! Handlers for the unary administrative calls, which take and return encoded messages.
//!
//! A server that tonic generates instantiates its framing code for each pair of message types. These handlers share a
//! single instance of that code, and one table can hold them all. See design decision 70.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::BoxFuture;
use tonic::{Request, Response, Status};

/// The encoded reply to a call, or its error.
pub type Outcome = BoxFuture<Response<Bytes>, Status>;
type Dispatch = Arc<dyn Fn(&'static str, Request<Bytes>) -> Outcome + Send + Sync>;

/// The handlers of one service's unary calls.
#[derive(Clone)]
pub struct Handlers {
    /// The names of the calls, such as `Content/DeleteTag`.
    pub calls: &'static [&'static str],
    dispatch: Dispatch,
}

impl Handlers {
    /// Decodes the request, and runs the handler of `call`.
    pub fn run(&self, call: &'static str, request: Request<Bytes>) -> Outcome {
        (self.dispatch)(call, request)
    }
}

macro_rules! handlers {
    ($function:ident, $module:ident, $service:ident $(, $name:literal => $method:ident)*) => {
        #[doc = concat!("Returns the handlers of `", stringify!($service), "`.")]
        pub fn $function<T: crate::admin::$module::$service>(service: Arc<T>) -> Handlers {
            let dispatch = move |call: &'static str, request: Request<Bytes>| -> Outcome {
                let service = service.clone();
                Box::pin(async move {
                    match call {
                        $($name => Ok(encode(T::$method(&service, decode(request)?).await?)),)*
                        _ => Err(Status::unimplemented("")),
                    }
                })
            };
            Handlers {
                calls: &[$($name),*],
                dispatch: Arc::new(dispatch),
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/servers.rs"));

fn decode<M: Message + Default>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    match M::decode(bytes) {
        Ok(message) => Ok(Request::from_parts(metadata, extensions, message)),
        Err(error) => Err(Status::invalid_argument(error.to_string())),
    }
}

fn encode<M: Message>(response: Response<M>) -> Response<Bytes> {
    let (metadata, message, extensions) = response.into_parts();
    Response::from_parts(metadata, message.encode_to_vec().into(), extensions)
}

/// A codec that passes messages through as bytes.
pub struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Encoded;
    type Decoder = Encoded;

    fn encoder(&mut self) -> Encoded {
        Encoded
    }

    fn decoder(&mut self) -> Encoded {
        Encoded
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
