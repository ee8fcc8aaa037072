# The server and the client of the cases.
#
#   serve PORT...         answers `$WORD PORT`; to `peer`, the client's address. A port may be 53/udp
#   ask HOST PORT [TEXT]  prints the answer, or `no answer`
#   free                  prints four ports that nothing listens on
use strict;
use IO::Select;
use IO::Socket::INET;

my ($verb, @arguments) = @ARGV;
$SIG{PIPE} = $SIG{CHLD} = 'IGNORE';

sub answer {
    my ($socket, $question) = @_;
    return $socket->peerhost . "\n" if $question =~ /^peer/;
    return ($ENV{WORD} // 'port') . ' ' . $socket->sockport . "\n";
}

sub listener {
    my ($port, $protocol) = split m{/}, shift;
    my @kind = $protocol ? (Proto => $protocol) : (Listen => 16, ReuseAddr => 1);
    return IO::Socket::INET->new(LocalPort => $port, @kind) // die "port $port: $!\n";
}

if ($verb eq 'serve') {
    my $listeners = IO::Select->new(map { listener($_) } @arguments);
    while (1) {
        for my $listener ($listeners->can_read) {
            if ($listener->socktype == SOCK_DGRAM) {
                $listener->recv(my $question, 100);
                $listener->send(answer($listener, $question));
                next;
            }
            my $client = $listener->accept // next;
            next if fork;
            print $client answer($client, <$client> // exit);
            exit;
        }
    }
} elsif ($verb eq 'ask') {
    my ($host, $target, $question) = @arguments;
    my ($port, $protocol) = split m{/}, $target;
    my $server = IO::Socket::INET->new(
        PeerAddr => $host, PeerPort => $port, Proto => $protocol // 'tcp', Timeout => 5);
    my $answer;
    $server->recv($answer, 100)
        if $server && $server->send(($question // 'hello') . "\n") && IO::Select->new($server)->can_read(5);
    print $answer || "no answer\n";
} else {
    # Below the ports that the kernel gives to clients, and above those of the other tests.
    my %free;
    while (keys %free < 4) {
        my $port = 30000 + int rand 2700;
        $free{$port} = 1 if IO::Socket::INET->new(LocalPort => $port, Listen => 1);
    }
    print join(' ', keys %free), "\n";
}
