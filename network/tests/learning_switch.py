"""A learning switch for os-ken: the controller that the openflow driver is tested with."""

from os_ken.base import app_manager
from os_ken.controller import ofp_event
from os_ken.controller.handler import CONFIG_DISPATCHER, MAIN_DISPATCHER, set_ev_cls
from os_ken.lib.packet import ethernet, packet
from os_ken.ofproto import ofproto_v1_3 as ofp
from os_ken.ofproto import ofproto_v1_3_parser as parser

IDLE_SECONDS = 60


def add_flow(switch, priority, match, action, idle_timeout=0):
    instructions = [parser.OFPInstructionActions(ofp.OFPIT_APPLY_ACTIONS, [action])]
    flow = parser.OFPFlowMod(
        switch, priority=priority, match=match, instructions=instructions, idle_timeout=idle_timeout
    )
    switch.send_msg(flow)


class LearningSwitch(app_manager.OSKenApp):
    OFP_VERSIONS = (ofp.OFP_VERSION,)

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.ports = {}

    @set_ev_cls(ofp_event.EventOFPSwitchFeatures, CONFIG_DISPATCHER)
    def connected(self, event):
        to_controller = parser.OFPActionOutput(ofp.OFPP_CONTROLLER, ofp.OFPCML_NO_BUFFER)
        add_flow(event.msg.datapath, 0, parser.OFPMatch(), to_controller)

    @set_ev_cls(ofp_event.EventOFPPacketIn, MAIN_DISPATCHER)
    def packet_in(self, event):
        switch, in_port, data = event.msg.datapath, event.msg.match["in_port"], event.msg.data
        frame = packet.Packet(data).get_protocol(ethernet.ethernet)
        self.ports[switch.id, frame.src] = in_port
        output = parser.OFPActionOutput(self.ports.get((switch.id, frame.dst), ofp.OFPP_FLOOD))
        if output.port != ofp.OFPP_FLOOD:
            match = parser.OFPMatch(in_port=in_port, eth_src=frame.src, eth_dst=frame.dst)
            add_flow(switch, 1, match, output, IDLE_SECONDS)
        switch.send_msg(parser.OFPPacketOut(switch, ofp.OFP_NO_BUFFER, in_port, [output], data))
