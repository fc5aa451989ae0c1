use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::*;

fn net() -> Arc<Net> {
    let net = Net::start(&mut Rng::new(1, 1));
    net.power_on(0, 0);
    net.power_on(1, 0);
    net
}

async fn dial(net: &Arc<Net>, from: usize, to: usize) -> io::Result<End> {
    let interface = Interface {
        net: net.clone(),
        machine: from,
        dead: CancellationToken::new(),
    };
    let uri = format!("https://{}:5100", ip(to)).parse().unwrap();
    let opened = interface
        .open(uri, CONNECT_TIMEOUT, UNACKNOWLEDGED_TIMEOUT)
        .await;
    opened.map(TokioIo::into_inner)
}

async fn connected(net: &Arc<Net>) -> (End, End) {
    let mut listener = net.listen(1);
    (
        dial(net, 0, 1).await.unwrap(),
        listener.recv().await.unwrap(),
    )
}

#[tokio::test(start_paused = true)]
async fn a_short_cut_delays_bytes_and_a_long_one_breaks_the_connection() {
    let net = net();
    let (mut client, mut server) = connected(&net).await;
    net.damage(0, 1, LinkFault::Cut);
    client.write_u8(1).await.unwrap();
    assert!(
        timeout(Duration::from_secs(4), server.read_u8())
            .await
            .is_err()
    );
    net.mend();
    assert_eq!(server.read_u8().await.unwrap(), 1);

    net.damage(0, 1, LinkFault::Cut);
    let cut = Instant::now();
    client.write_u8(2).await.unwrap();
    assert_eq!(
        client.read_u8().await.unwrap_err().kind(),
        io::ErrorKind::TimedOut
    );
    assert_eq!(cut.elapsed().as_secs(), UNACKNOWLEDGED_TIMEOUT.as_secs());
    net.mend();
    server.write_u8(3).await.unwrap();
    assert_eq!(
        server.read_u8().await.unwrap_err().kind(),
        io::ErrorKind::ConnectionReset
    );
}

#[tokio::test(start_paused = true)]
async fn a_large_write_holds_up_what_follows_it_where_only_small_ones_pass() {
    let net = net();
    net.damage(0, 1, LinkFault::SmallOnly);
    let (mut client, mut server) = connected(&net).await;
    for bytes in [&[1][..], &[2; 2000], &[3]] {
        client.write_all(bytes).await.unwrap();
    }
    assert_eq!(server.read_u8().await.unwrap(), 1);
    assert!(
        timeout(Duration::from_secs(60), server.read_u8())
            .await
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn a_one_way_cut_stops_only_the_connections_of_its_first_side() {
    let net = net();
    let _listeners = [net.listen(0), net.listen(1)];
    net.damage(0, 1, LinkFault::OneWay);
    assert_eq!(
        dial(&net, 0, 1).await.err().map(|error| error.kind()),
        Some(io::ErrorKind::TimedOut)
    );
    assert!(dial(&net, 1, 0).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_killed_process_closes_its_connections_and_a_machine_without_power_is_silent() {
    for (is_powered, refusal) in [
        (true, io::ErrorKind::ConnectionRefused),
        (false, io::ErrorKind::TimedOut),
    ] {
        let net = net();
        let (mut client, mut server) = connected(&net).await;
        net.kill(1, is_powered);
        assert!(server.write_u8(1).await.is_err());
        let read = timeout(Duration::from_secs(60), client.read(&mut [0])).await;
        assert_eq!(read.ok().map(Result::unwrap), is_powered.then_some(0));
        assert_eq!(
            dial(&net, 0, 1).await.err().map(|error| error.kind()),
            Some(refusal)
        );
    }
}
