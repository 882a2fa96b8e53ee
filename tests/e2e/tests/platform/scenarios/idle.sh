# grpc-go closes a connection on the third ping that comes within five minutes of the previous one,
# unless it has sent data in between. With a ping every 20 seconds, that took 81 seconds.
source "$(dirname "$0")/common.sh"

stay_idle() {
    eventually both_serve
    sleep 100

    logged 2 'slot . connected'
    logged 0 disconnected
}

step start_the_agent sign_a_policy start_the_supervisors place_the_pods
step stay_idle drain_the_pods check_nothing_is_left
logged 0 'did not confirm'
