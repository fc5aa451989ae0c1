//! Replacements for tonic's generated gRPC servers that take less time to compile. They serve the unary administrative
//! services.
//!
//! A generated server instantiates tonic's framing code for each pair of message types. These servers pass encoded
//! messages through a single instance of that code, and behave the same. See design decision 70.

use std::convert::Infallible;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use prost::{EncodeError, Message};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::{Request, Response, Status};

/// A closure that encodes a reply directly into tonic's buffer, which avoids copying a large reply.
type Reply = Box<dyn FnOnce(&mut EncodeBuf<'_>) -> Result<(), EncodeError> + Send>;
type Outcome = BoxFuture<Response<Reply>, Status>;
type Dispatch = Arc<dyn Fn(&'static str, Request<Bytes>) -> Outcome + Send + Sync>;

/// A replacement for the generated server `S`, with the same default limits.
pub struct Server<S> {
    methods: &'static [&'static str],
    dispatch: Dispatch,
    generated: PhantomData<fn() -> S>,
}

macro_rules! server {
    ($function:ident, $module:ident, $service:ident, $server:ident $(, $name:literal => $method:ident)*) => {
        #[doc = concat!("The server of `", stringify!($service), "`.")]
        pub fn $function<T: crate::admin::$module::$service>(
            service: T,
        ) -> Server<crate::admin::$module::$server<T>> {
            let service = Arc::new(service);
            let dispatch = move |method: &'static str, request: Request<Bytes>| -> Outcome {
                let service = service.clone();
                Box::pin(async move {
                    match method {
                        $($name => Ok(encode(T::$method(&service, decode(request)?).await?)),)*
                        _ => Err(Status::unimplemented("")),
                    }
                })
            };
            Server {
                methods: &[$($name),*],
                dispatch: Arc::new(dispatch),
                generated: PhantomData,
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/servers.rs"));

fn decode<M: Message + Default>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    match M::decode(bytes) {
        Ok(message) => Ok(Request::from_parts(metadata, extensions, message)),
        Err(error) => Err(Status::internal(error.to_string())),
    }
}

fn encode<M: Message + 'static>(response: Response<M>) -> Response<Reply> {
    let (metadata, message, extensions) = response.into_parts();
    let reply: Reply = Box::new(move |buffer| message.encode(buffer));
    Response::from_parts(metadata, reply, extensions)
}

impl<S> Clone for Server<S> {
    fn clone(&self) -> Self {
        Server {
            dispatch: self.dispatch.clone(),
            ..*self
        }
    }
}

impl<S: NamedService> NamedService for Server<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Server<S> {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        serve(self.methods, self.dispatch.clone(), request)
    }
}

/// Dispatches a request to its method. This function is not generic, so that it is compiled only once.
fn serve(
    methods: &'static [&'static str],
    dispatch: Dispatch,
    request: http::Request<Body>,
) -> BoxFuture<http::Response<Body>, Infallible> {
    let name = request.uri().path().splitn(3, '/').nth(2);
    let method = methods.iter().find(|method| Some(**method) == name);
    Box::pin(async move {
        // Reject an unknown method before reading the body. UNIMPLEMENTED tells a newer client to fall back to an older
        // call.
        let Some(method) = method else {
            return Ok(Status::unimplemented("").into_http());
        };
        let call = Call { method, dispatch };
        Ok(Grpc::new(Encoded).unary(call, request).await)
    })
}

struct Call {
    method: &'static str,
    dispatch: Dispatch,
}

impl UnaryService<Bytes> for Call {
    type Response = Reply;
    type Future = Outcome;

    fn call(&mut self, request: Request<Bytes>) -> Outcome {
        (self.dispatch)(self.method, request)
    }
}

/// A codec that passes messages through as bytes, and leaves encoding and decoding to the service.
struct Encoded;

impl Codec for Encoded {
    type Encode = Reply;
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
    type Item = Reply;
    type Error = Status;

    fn encode(&mut self, reply: Reply, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        reply(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
