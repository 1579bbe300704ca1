# Usage: perl timer.pl CODE
#
# Runs CODE 50 times under a fast timer, and counts its equal results. Errors are ignored. The
# round's number is $round. Perl's handlers lack SA_RESTART, and Perl doesn't repeat these calls.

sub first_bytes {
    open(my $file, "<", $_[0]) or return "nothing";
    sysread($file, my $bytes, 24);
    return unpack("H*", $bytes);
}

sub put {
    my ($mode, $path, $row) = @_;
    open(my $file, $mode, $path) or return "nothing";
    return syswrite($file, "$row\n");
}

sub names {
    opendir(my $folder, $_[0]) or return "nothing";
    return join(" ", sort(readdir($folder)));
}

# A minimal Perl lacks Time::HiRes, so this calls setitimer(2) by its number.
open(my $program, "<", $^X) or die "can't read $^X: $!";
read($program, my $header, 20);
my $machine = unpack("x18 S", $header);
my $setitimer = {62 => 38, 183 => 103}->{$machine}    # x86_64 and aarch64
    or die "the number of setitimer is unknown for the ELF machine $machine";

sub tick_every {
    my $times = pack("l!4", 0, $_[0], 0, $_[0]);
    syscall($setitimer, 0, $times, 0) == 0 or die "setitimer failed: $!";
}

my $operation = eval "sub { $ARGV[0] }" or die $@;
my %counts;
$SIG{ALRM} = sub { };
tick_every(200);    # microseconds
for $round (1 .. 50) {
    $counts{ scalar $operation->() }++;
}
tick_every(0);
print "$counts{$_} times '$_'\n" for sort keys %counts;
