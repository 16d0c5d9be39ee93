# Measures one TCP stream. The test server has Perl, but no iperf3.
#   perl stream.pl                   receives on port 5201, and reports each stream's bytes per second to its sender
#   perl stream.pl ADDRESS SECONDS   sends for that long, and prints the report
use strict;
use warnings;
use IO::Socket::INET;

my ($address, $seconds) = @ARGV;
my $size = 256 * 1024;

sub now {
    open my $uptime, '<', '/proc/uptime' or die $!;
    return (split ' ', <$uptime>)[0];
}

if (defined $address) {
    my $stream = IO::Socket::INET->new(PeerAddr => "$address:5201", Timeout => 10) or die "$address: $!\n";
    my ($block, $is_due) = ('x' x $size, 0);
    local $SIG{ALRM} = sub { $is_due = 1 };
    alarm $seconds;
    syswrite $stream, $block until $is_due;
    shutdown $stream, 1;
    print scalar <$stream>;
    exit;
}

my $listener = IO::Socket::INET->new(LocalPort => 5201, Listen => 4, ReuseAddr => 1) or die "$!\n";
while (my $stream = $listener->accept) {
    my ($began, $total, $block) = (now(), 0);
    while (my $count = sysread $stream, $block, $size) {
        $total += $count;
    }
    print $stream int($total / ((now() - $began) || 1)), "\n";
}
